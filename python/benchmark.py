"""Measures the client. For a profile, run it with "python -m cProfile".

Without arguments, it compares the CPU time per call with redis-py's, in turns. That needs
flotilla-node and redis-server in PATH.

With --endpoints, it measures concurrent asyncio tasks on a running cluster, where it overwrites the
keys under "benchmark/". It uses only calls of release 0.5.0. To compare two versions of the client,
run it in turns with each version's python directory in PYTHONPATH. Python prefers the package next
to a script, so run a copy of this file from elsewhere.
"""

import argparse
import asyncio
import contextlib
import inspect
import socket
import statistics
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator

import flotilla
from flotilla.testing import Node

CALLS, TURNS, VALUE = 1000, 5, bytes(256)
KEYS = [b"benchmark/%05d" % i for i in range(4096)]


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
    import redis.asyncio  # which only this mode needs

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


async def load(
    name: str, call: Callable[[bytes], Awaitable[object]], tasks: int, seconds: float
) -> None:
    """Print the rate of tasks that each make one call after another."""
    calls = 0

    async def work() -> None:
        nonlocal calls
        while time.monotonic() < began + seconds:
            calls += 1
            await call(KEYS[calls % len(KEYS)])

    began, cpu = time.monotonic(), time.process_time()
    await asyncio.gather(*(work() for _ in range(tasks)))
    rate, cpu = calls / (time.monotonic() - began), time.process_time() - cpu
    print(f"| {name} | {tasks} | {rate:.0f} | {cpu / calls * 1e6:.0f} |")


async def concurrent(endpoints: str, tasks: int, seconds: float) -> None:
    print(f"client: {flotilla.__path__[0]}\n")
    print("| call | tasks | calls/s | client's CPU time per call, µs |\n|---|---|---|---|")
    async with flotilla.AsyncClient(endpoints) as db:
        await asyncio.gather(*(db.put(key, VALUE) for key in KEYS))
        await load("get", db.get, tasks, seconds)
        await load("put", lambda key: db.put(key, VALUE), tasks, seconds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--endpoints", help="the --api addresses of running nodes")
    parser.add_argument("--tasks", type=int, default=256, help="with --endpoints (default: 256)")
    parser.add_argument("--seconds", type=float, default=5, help="for each call (default: 5)")
    args = parser.parse_args()
    if args.endpoints:
        asyncio.run(concurrent(args.endpoints, args.tasks, args.seconds))
    else:
        with Node() as node, redis_server() as redis_port:
            asyncio.run(main(node.endpoint, redis_port))
