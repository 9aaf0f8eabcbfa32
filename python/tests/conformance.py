"""Runs the conformance cases of test/apiclients with the Python client."""

import json
import sys
import time
from collections.abc import Iterable
from typing import Any

from bridge import connect_async

import flotilla

Step = dict[str, Any]

SESSION_TTL = 15


class Runner:
    """Runs one case. Each step is the method of its name."""

    def __init__(self, db: flotilla.Client, prefix: str) -> None:
        self.db = db
        self.prefix = prefix
        self.last = self.marked = 0
        self.session: flotilla.Session | None = None
        self.holders: dict[str, flotilla.Lock | flotilla.Leadership] = {}

    def key(self, key: str = "") -> bytes:
        return (self.prefix + key).encode("latin1")

    def span(self, s: Step) -> dict[str, Any]:
        return {"prefix": self.key(), **{k: self.key(s[k]) for k in ("start", "end") if k in s}}

    def pairs(self, rows: Iterable[flotilla.Row | flotilla.Event]) -> str:
        start = len(self.prefix)
        pairs = (r.key[start:] + (b" deleted" if r.value is None else b"=" + r.value) for r in rows)
        return b" ".join(pairs).decode("latin1")

    def rows(self, s: Step) -> list[flotilla.Row]:
        return list(self.db.scan(**self.span(s), limit=s.get("limit"), reverse="reverse" in s))

    def options(self, s: Step) -> dict[str, Any]:
        """Return the optional arguments that a step has."""
        known = {
            "ttl_ms": ("ttl", s.get("ttl_ms", 0) / 1000),
            "keep_ttl": ("keep_ttl", True),
            "session": ("session", self.session),
            "if_exists": ("if_exists", s.get("if_exists")),
            "if_value": ("if_value", s.get("if_value")),
            "if_marked": ("if_version", self.marked),
            "at_mark": ("snapshot", self.marked),
        }
        return dict(option for field, option in known.items() if field in s)

    def put(self, s: Step) -> None:
        self.last = self.db.put(self.key(s["key"]), s["value"].encode("latin1"), **self.options(s))

    def delete(self, s: Step) -> None:
        self.db.delete(self.key(s["key"]), **self.options(s))

    def add(self, s: Step) -> None:
        self.db.add(self.key(s["key"]), s["delta"])

    def increment(self, s: Step) -> int:
        return self.db.increment(self.key(s["key"]), s["delta"])

    def overlap(self, s: Step) -> str:
        """Start several writes at once, repeatedly, and return the distinct outcomes."""
        outcomes = set()
        for _ in range(s["count"]):
            with self.db.batch() as batch:
                for write in s["writes"]:
                    arguments = [write[name] for name in ("value", "delta") if name in write]
                    getattr(batch, write["op"])(self.key(s["key"]), *arguments)
            outcomes.add(self.get(s))
        return " ".join(sorted(outcomes))

    def fill(self, s: Step) -> None:
        def write(tx: flotilla.Transaction) -> None:
            for i in range(s["count"]):
                tx.put(self.key(f"{'az'[i % 2]}{i}"), bytes(s["size"]))

        self.db.transact(write)

    def mark(self, _: Step) -> None:
        self.marked = self.last

    def start_session(self, _: Step) -> None:
        self.session = self.db.session(SESSION_TTL)

    def end_session(self, _: Step) -> None:
        assert self.session is not None
        self.session.close()

    def get(self, s: Step) -> str:
        row = self.db.get_row(self.key(s["key"]), **self.options(s))
        if row is None:
            return "missing"
        return "=" + row.value.decode("latin1") + (" expires" if row.expires else "")

    def scan(self, s: Step) -> str:
        return self.pairs(self.rows(s))

    def count(self, s: Step) -> str:
        return str(len(self.rows(s)))

    def delete_range(self, s: Step) -> str:
        sides: Step = {"from_start": "start" not in s, "to_end": "end" not in s}
        return str(self.db.delete_range(**self.span(s), **sides))

    def copy(self, s: Step) -> str:
        attempts = 0

        def run(tx: flotilla.Transaction) -> None:
            nonlocal attempts
            value = (
                tx.get(self.key(s["key"])) if "key" in s else self.pairs(tx.scan(**self.span(s)))
            )
            tx.put(self.key(s["to"]), value or b"")
            attempts += 1
            if attempts == 1:
                self.put({"key": s["interfere"], "value": "interfered"})

        self.db.transact(run)
        return f"{attempts} attempts"

    def watch(self, s: Step) -> str:
        events: list[flotilla.Event] = []
        with self.db.watch(**self.span(s), after_version=self.marked) as watch:
            while len(events) < s["count"]:
                events += next(watch).events
        return self.pairs(events)

    def exceed_quota(self, s: Step) -> None:
        while True:
            self.db.put(self.key(s["key"]), b"")
            time.sleep(0.05)

    def lock(self, s: Step) -> None:
        options: dict[str, Any] = {
            "timeout": s.get("wait_ms", 60_000) / 1000,
            "ttl": SESSION_TTL,
            **self.options(s),
        }
        name = self.key(s["key"])
        self.holders[s.get("holder", "")] = (
            self.db.election(name).campaign(**options)
            if "elect" in s
            else self.db.lock(name, **options)
        )

    def unlock(self, s: Step) -> None:
        self.holders[s["holder"]].__exit__(None, None, None)

    def check(self, s: Step) -> str:
        attempts = 0

        def run(tx: flotilla.Transaction) -> None:
            nonlocal attempts
            self.holders[s["holder"]].check(tx)
            tx.put(self.key("z"), b"")
            attempts += 1
            for step in s.get("during", []) if attempts == 1 else []:
                self.run(step)

        self.db.transact(run)
        return f"{attempts} attempts"

    def run(self, s: Step) -> str:
        try:
            result = getattr(self, s["op"])(s)
        except flotilla.Error as error:
            return error.code
        return "ok" if result is None else str(result)


if __name__ == "__main__":
    connect = connect_async if sys.argv[2:] == ["asyncio"] else flotilla.Client
    with connect(sys.argv[1]) as client:
        for case in map(json.loads, sys.stdin.buffer):
            runner = Runner(client, case["prefix"])
            print(json.dumps([runner.run(step) for step in case["steps"]]))
