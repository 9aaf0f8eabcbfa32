"""Fixtures that pytest finds once the package is installed."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from ._blocking import Client
from ._errors import TooLarge
from ._runtime import run
from ._wait_queue import WaitQueue
from .testing import Node


def pytest_addoption(parser: "pytest.Parser") -> None:
    parser.addoption(
        "--flotilla-node",
        default="flotilla-node",
        metavar="FILE",
        help="the binary that the Flotilla fixtures start (default: flotilla-node in PATH)",
    )


@pytest.fixture(scope="session")
def _flotilla_lock_names() -> Iterator[set[bytes]]:
    """The locks and elections that this process has used. No range deletion finds their keys."""
    names, read_tickets = set[bytes](), WaitQueue.read_tickets

    def record(queue: WaitQueue, tx: Any) -> Any:  # each acquisition begins with this
        names.add(queue.name)
        return read_tickets(queue, tx)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WaitQueue, "read_tickets", record)
        yield names


@pytest.fixture(scope="session")
def flotilla_node(
    pytestconfig: "pytest.Config", _flotilla_lock_names: set[bytes]
) -> Iterator[Node]:
    """A real node that all tests share."""
    with Node(binary=pytestconfig.getoption("flotilla_node")) as node:
        yield node


@pytest.fixture
def flotilla_db(flotilla_node: Node, _flotilla_lock_names: set[bytes]) -> Iterator[Client]:
    """A client of flotilla_node, where each test starts without keys or this process's locks."""
    with Client(flotilla_node.endpoint, token="") as db:
        db.delete_range(all_keys=True)
        while _flotilla_lock_names:
            name = _flotilla_lock_names.pop()
            with contextlib.suppress(TooLarge):
                run(WaitQueue(db._core._keeper, {}, name, is_lock=True).destroy())
        yield db
