from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from bridge import connect_async
from helpers import NEVER, Connect, Relay

import flotilla
from flotilla.testing import Node


@pytest.fixture(params=[flotilla.Client, connect_async], ids=["blocking", "asyncio"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    with ExitStack() as clients:
        yield lambda *args, **kwargs: clients.enter_context(request.param(*args, **kwargs))


@pytest.fixture
def relay(flotilla_node: Node, flotilla_db: flotilla.Client) -> Iterator[Relay]:
    with closing(Relay(flotilla_node.endpoint)) as relay:
        yield relay


@pytest.fixture
def db(connect: Connect, flotilla_node: Node, flotilla_db: flotilla.Client) -> flotilla.Client:
    return connect(flotilla_node.endpoint)


@pytest.fixture
def no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep calls from becoming overdue, and writes from reading a new version first."""
    monkeypatch.setattr("flotilla._call._OVERDUE_SECONDS", NEVER)
    monkeypatch.setattr("flotilla._transport._VERSION_SECONDS", NEVER)
    monkeypatch.setattr("flotilla._transport._SINGLE_USE_VERSION_SECONDS", NEVER)
