"""Fixtures that pytest finds once the package is installed."""

from collections.abc import Iterator

import pytest

from ._blocking import Client
from .testing import Node


def pytest_addoption(parser: "pytest.Parser") -> None:
    parser.addoption(
        "--flotilla-node",
        default="flotilla-node",
        metavar="FILE",
        help="the binary that the Flotilla fixtures start (default: flotilla-node in PATH)",
    )


@pytest.fixture(scope="session")
def flotilla_node(pytestconfig: "pytest.Config") -> Iterator[Node]:
    """A real node that all tests share."""
    with Node(binary=pytestconfig.getoption("flotilla_node")) as node:
        yield node


@pytest.fixture
def flotilla_db(flotilla_node: Node) -> Iterator[Client]:
    """A client of flotilla_node, whose keys are deleted before each test."""
    with Client(flotilla_node.endpoint, token="") as db:
        db.delete_range(all_keys=True)
        yield db
