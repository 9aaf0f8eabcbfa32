import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers import Connect, Relay

import flotilla
from flotilla import Client, Reader, Transaction
from flotilla.testing import Node


def test_a_nested_call_commits_only_with_the_outer_one(db: Client) -> None:
    @db.transactional
    def charge(tx: Transaction) -> None:
        tx.add("charged", 1)

    @db.transactional
    def order(tx: Transaction, in_stock: bool) -> None:
        charge()
        db.transact(lambda _: charge())
        with ThreadPoolExecutor(1) as pool:
            pool.submit(charge, tx).result()
        assert db.view(lambda view: view.get("charged")) == b"3"
        if not in_stock:
            raise LookupError

    with pytest.raises(LookupError):
        order(False)
    assert db.get("charged") is None
    order(True)
    assert db.get("charged") == b"3"


def test_a_nested_call_that_fails_writes_nothing(db: Client) -> None:
    def inner(tx: Transaction) -> None:
        tx.delete("a")
        db.transact(lambda tx: tx.put("b", "innermost"))
        raise LookupError

    def outer(tx: Transaction) -> list[bytes]:
        tx.put("a", "outer")
        with contextlib.suppress(LookupError):
            db.transact(inner)
        return [row.key for row in tx.scan(keys_only=True)]

    assert db.transact(outer) == [b"a"]
    assert db.get_many(["a", "b"]) == [b"outer", None]


def test_methods_can_be_transactional(db: Client) -> None:
    class Accounts:
        prefix = "account/"

        @db.transactional
        def open(self, tx: Transaction, name: str) -> None:
            tx.put(self.prefix + name, "0")

        @classmethod
        @db.transactional
        def read(cls, tx: Transaction, name: str) -> bytes | None:
            return tx.get(cls.prefix + name)

    Accounts().open("ada")
    assert Accounts.read("ada") == b"0"


def test_reads_of_changing_keys_do_not_keep_retrying(db: Client) -> None:
    def report(reader: Reader) -> None:
        before = reader.get("a")
        db.add("a", 1)
        db.add("b", 1)
        assert reader.get("b") == before

    db.view(report)
    assert db.get("a") == b"1"
    db.transact(report)
    assert db.get("a") == b"3"


def test_a_view_cannot_write(db: Client) -> None:
    with pytest.raises(flotilla.InvalidArgument, match="view"):
        db.view(lambda _: db.transact(lambda tx: tx.put("k", "")))


@pytest.mark.parametrize("read_again", [False, True])
def test_reads_without_conflicts(db: Client, read_again: bool) -> None:
    def copy(tx: Transaction) -> None:
        tx.put("copy", tx.no_conflict.get("k") or "missing")
        if not list(tx.no_conflict.scan("k")):
            db.put("k", "written")
        if read_again:
            tx.get("k")

    db.transact(copy)
    assert db.get("copy") == (b"written" if read_again else b"missing")


def test_a_range_deletion_conflicts_with_a_new_key(db: Client) -> None:
    def clear(tx: Transaction) -> int:
        tx.put("k/own", "")
        if (deleted := tx.delete_range("k/")) == 1:
            db.put("k/late", "")
        tx.put("k/after", "")
        return deleted

    assert db.transact(clear) == 2
    with pytest.raises(flotilla.InvalidArgument, match="all_keys"):
        db.transact(lambda tx: tx.delete_range())
    assert [row.key for row in db.scan()] == [b"k/after"]


def test_stop_iteration_reaches_the_caller(flotilla_db: Client) -> None:
    with pytest.raises(StopIteration):
        flotilla_db.transact(lambda tx: next(tx.scan()))


def test_nested_calls_that_wait_for_each_other_fail(connect: Connect) -> None:
    db = connect("127.0.0.1:1", timeout=0.1)  # no call reaches the network

    @db.transactional
    def sibling(_: Transaction) -> None:
        pass

    def outer(tx: Transaction) -> None:
        with ThreadPoolExecutor(1) as pool:
            db.transact(lambda _: pool.submit(sibling, tx).result())

    with pytest.raises(flotilla.InvalidArgument, match="one at a time"):
        db.transact(outer)


def test_nested_calls_join_a_given_transaction_of_another_client(
    db: Client, connect: Connect
) -> None:
    app = connect("127.0.0.1:1", timeout=1)  # no call reaches the network

    @app.transactional
    def order(_: Transaction, in_stock: bool) -> None:
        db.transact(lambda _: app.transact(lambda tx: tx.add("charged", 1)))
        assert app.view(lambda view: view.get("charged")) == b"1"
        if not in_stock:
            raise LookupError

    with pytest.raises(LookupError):
        db.transact(lambda tx: order(tx, False))
    db.transact(lambda tx: order(tx, True))
    assert db.get("charged") == b"1"


def test_a_transaction_inside_another_clients_is_refused(
    flotilla_db: Client, flotilla_node: Node
) -> None:
    def pay(_: object) -> None:
        flotilla_db.transact(lambda tx: tx.add("paid", 1))

    with Client(flotilla_node.endpoint) as other:
        with pytest.raises(flotilla.InvalidArgument, match="commit alone"):
            other.transact(pay)
        other.transact(flotilla.outside_transaction()(pay))
        other.view(pay)
    assert flotilla_db.get("paid") == b"2"


def test_an_ended_transaction_refuses_writes(db: Client) -> None:
    def refuse(tx: Transaction) -> None:
        writes: list[Callable[[], object]] = [
            lambda: tx.put("k", ""),
            lambda: tx.delete("k"),
            lambda: tx.add("k", 1),
            lambda: tx.delete_range("k"),
        ]
        for write in writes:
            with pytest.raises(flotilla.InvalidArgument, match="ended"):
                write()

    refuse(db.transact(lambda tx: tx))
    db.transact(lambda _: refuse(db.transact(lambda nested: nested)))
    assert db.get("k") is None


def test_another_clients_call_in_the_same_thread_is_no_other_task(
    flotilla_db: Client, relay: Relay
) -> None:
    with Client(relay.address) as app:
        flotilla_db.transact(app.transactional(lambda _: app.transact(lambda tx: tx.put("k", ""))))
    assert flotilla_db.get("k") == b"" and not relay.connections
