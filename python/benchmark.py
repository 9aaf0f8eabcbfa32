"""Compares the client's CPU time per call with redis-py's, in turns.

It needs flotilla-node and redis-server in PATH. For a profile, run it with "python -m cProfile".
"""

import asyncio
import contextlib
import inspect
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator

import redis
import redis.asyncio

import flotilla
from flotilla.testing import Node

CALLS, TURNS, VALUE = 1000, 5, bytes(256)


@contextlib.contextmanager
def redis_server() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            if not any(b"Ready to accept" in line for line in server.stdout or ()):
                raise RuntimeError("redis-server did not start")
            yield port
        finally:
            server.kill()


async def measure(call: Callable[[], object]) -> float:
    """Return the microseconds of CPU time that a call takes."""
    began = time.process_time()
    for _ in range(CALLS):
        if inspect.iscoroutine(result := call()):
            await result
    return (time.process_time() - began) / CALLS * 1e6


async def compare(name: str, ours: Callable[[], object], theirs: Callable[[], object]) -> None:
    turns = [(await measure(ours), await measure(theirs)) for _ in range(TURNS)]
    own, other = map(statistics.median, zip(*turns, strict=True))
    ratios = sorted(a / b for a, b in turns)
    spread = f"{statistics.median(ratios):.1f} ({ratios[0]:.1f} to {ratios[-1]:.1f})"
    print(f"| {name} | {own:.0f} | {other:.0f} | {spread} |")


async def main(endpoint: str, port: int) -> None:
    print("| call | Flotilla, µs | redis-py, µs | ratio |\n|---|---|---|---|")
    with flotilla.Client(endpoint) as db, redis.Redis("127.0.0.1", port) as peer:
        await compare("put", lambda: db.put("k", VALUE), lambda: peer.set("k", VALUE))
        await compare("get", lambda: db.get("k"), lambda: peer.get("k"))
    async with (
        flotilla.AsyncClient(endpoint) as a,
        redis.asyncio.Redis(host="127.0.0.1", port=port) as b,
    ):
        await compare("put, asyncio", lambda: a.put("k", VALUE), lambda: b.set("k", VALUE))
        await compare("get, asyncio", lambda: a.get("k"), lambda: b.get("k"))


if __name__ == "__main__":
    with Node() as node, redis_server() as redis_port:
        asyncio.run(main(node.endpoint, redis_port))
