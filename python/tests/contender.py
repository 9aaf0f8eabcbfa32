"""Contends for a lock with Go and the command line, until a file exists; see test/apiclients."""

import sys
import time
from pathlib import Path

from bridge import connect_async

import flotilla

if __name__ == "__main__":
    kind, endpoints, log, stop = sys.argv[1:]
    connect = connect_async if kind == "asyncio" else flotilla.Client
    with connect(endpoints) as db, open(log, "a", buffering=1) as out:
        while not Path(stop).exists():
            with db.lock("lock", ttl=30) as lock:
                out.write(f"enter {kind} {lock.token}\n")
                time.sleep(0.02)
                out.write(f"leave {kind} {lock.token}\n")
