"""A pod that costs nothing while idle: on request, it appends a line to its volume, syncs, and returns all lines."""

import contextlib
import itertools
import socket
import threading
from collections.abc import Iterator

from machines import SLOWDOWN, Machines, UnavailableError, address_of, check, require, until
from replicas import create_workload

IMAGE = "testbed-busybox:1"
FIRST_NODE_PORT = 30500
# The leading newline ends a line that a power cut has torn.
HANDLER = r'read -r line && printf "\n%s\n" "$line" >>/data/lines && busybox sync /data/lines /data && cat /data/lines && echo end'


class LineClient:
    """Writes to a server that runs HANDLER, and remembers what it has acknowledged."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.port = port
        self.keys = itertools.count()
        self.acknowledged: set[str] = set()

    def write(self, entry_node: str) -> set[str]:
        """Returns the lines that the volume has."""
        line = str(next(self.keys))
        with socket.create_connection((address_of(entry_node), self.port), 2) as connection:
            connection.settimeout(20 * SLOWDOWN)
            connection.sendall(f"{line}\n".encode())
            with connection.makefile(errors="replace") as response:
                lines = response.read().split()

        require(lines[-1:] == ["end"], f"{self.name} did not acknowledge the write")
        self.acknowledged.add(line)
        return set(lines)

    def check_nothing_lost(self, entry_node: str) -> set[str]:
        """Waits until the server accepts a write, and returns the lines that the volume has."""
        expected = set(self.acknowledged)
        stored = until(f"a write to {self.name}", lambda: self.write(entry_node), seconds=600)
        check(expected <= stored, f"{self.name} has LOST these acknowledged lines: {sorted(expected - stored)}")
        return stored

    @contextlib.contextmanager
    def writing(self, entry_node: str) -> Iterator[None]:
        """Keeps writing in the background. Failed writes are not acknowledged, and so may be lost."""
        stopped = threading.Event()

        def keep_writing() -> None:
            while not stopped.wait(2):
                with contextlib.suppress(OSError, UnavailableError):
                    self.write(entry_node)

        threading.Thread(target=keep_writing, daemon=True).start()
        try:
            yield
        finally:
            stopped.set()


class Writer(LineClient):
    """Creates its server as a StatefulSet."""

    def __init__(self, machines: Machines, number: int, size_mib: int, storage_class: str = "replicated") -> None:
        self.pod = f"writer{number}-0"
        super().__init__(self.pod, FIRST_NODE_PORT + number)

        container = {
            "image": IMAGE,
            "command": ["busybox", "nc", "-ll", "-p", "80", "-e", "sh", "-c", HANDLER],
            "ports": [{"containerPort": 80}],
        }
        self.claim = create_workload(machines, f"writer{number}", container, size_mib, self.port, {"data": storage_class})
