"""A real node for tests."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

_START_SECONDS = 60

# Runs a command until its own parent is gone, so that a killed test run leaves no node behind.
_SUPERVISOR = """
import os, signal, subprocess, sys, time
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
node = subprocess.Popen(sys.argv[2:])
while not stopped and node.poll() is None and os.getppid() == int(sys.argv[1]):
    time.sleep(0.05)
node.kill()
node.wait()
"""


class Node:
    """A cluster of one node, in a temporary directory and on free loopback ports.

    Args:
        flags: Further flags of "flotilla-node start".
        binary: The node's executable, as a path or a name in PATH.
    """

    #: The address for Client.
    endpoint: str
    #: The address for "flotilla --endpoints" and the Go client.
    native_endpoint: str

    def __init__(
        self, flags: Sequence[str] = (), *, binary: str | os.PathLike[str] = "flotilla-node"
    ) -> None:
        if (found := shutil.which(binary)) is None:
            raise FileNotFoundError(
                f'cannot find {binary}: install Flotilla or run "make build", and add its '
                "directory to PATH, or pass pytest --flotilla-node=FILE"
            )
        self._pid = os.getpid()
        self._cleanup = contextlib.ExitStack()
        directory = Path(tempfile.mkdtemp(prefix="flotilla-"))
        self._cleanup.callback(shutil.rmtree, directory)
        #: The node's output.
        self.log = directory / "log"
        ports = [f"--{port}=127.0.0.1:0" for port in ("listen", "http", "api")]
        try:
            self._start([found, "start", "--init", f"--data={directory / 'data'}", *ports, *flags])
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop the node, and delete its data."""
        if self._pid == os.getpid():
            self._cleanup.close()

    def __enter__(self) -> "Node":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, command: list[str]) -> None:
        with self.log.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-IS", "-c", _SUPERVISOR, str(self._pid), *command],
                # The node would take these variables for flags, and might join a real cluster.
                env={k: v for k, v in os.environ.items() if not k.startswith("FLOTILLA_")},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.terminate)
        deadline = time.monotonic() + _START_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            output = self.log.read_text(errors="replace")
            if ready := re.search(r"^ +client +(\S+) .*^ +api +(\S+) ", output, re.M | re.S):
                self.native_endpoint, self.endpoint = ready.groups()
                return
            time.sleep(0.01)
        raise RuntimeError(f"the node did not start:\n{self.log.read_text(errors='replace')}")
