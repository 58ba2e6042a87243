"""The virtual machines: their faults, their shells and their API."""

import http.client
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
R = TypeVar("R")
Json = dict[str, Any]

CHECKOUT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("SKEIN_CACHE") or CHECKOUT / ".cache").resolve()
SLOWDOWN = float(os.environ.get("SKEIN_TEST_SLOWDOWN", "1"))
TIMEOUT = 240
LONG_TIMEOUT = 900
SERVICE = "/etc/sv/skein"


class CheckError(Exception):
    """The cluster broke a guarantee, or did not get somewhere in time."""


class UnavailableError(Exception):
    """A request or a command failed, or something is not so yet. `until` tries again."""


def check(condition: object, message: str) -> None:
    if not condition:
        raise CheckError(message)


def require(condition: object, message: str) -> None:
    if not condition:
        raise UnavailableError(message)


def until(what: str, attempt: Callable[[], T], seconds: float = TIMEOUT, interval: float = 1) -> T:
    """Repeats an attempt until it raises no error. A timeout reports the last one."""
    deadline = time.monotonic() + seconds * SLOWDOWN
    while True:
        try:
            return attempt()
        except (UnavailableError, OSError) as error:
            if time.monotonic() > deadline:
                raise CheckError(f"waited {seconds * SLOWDOWN:.0f} s for {what}: {error}") from None

        time.sleep(interval)


def in_parallel(action: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(action, items))


def address_of(node: str) -> str:
    return f"10.77.0.{10 + int(node.removeprefix('host'))}"


def fetch(node: str, port: int, method: str, path: str, seconds: float) -> tuple[str, str]:
    """Sends one request to a node's port. Returns the body and the header `Server` of a successful response."""
    connection = http.client.HTTPConnection(address_of(node), port, timeout=seconds * SLOWDOWN)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read().decode()
    except http.client.HTTPException as error:
        raise UnavailableError(repr(error)) from None
    finally:
        connection.close()

    require(response.status == http.client.OK, f"{response.status}: {body}")
    return body, response.getheader("Server", "")


class AgentConnection(http.client.HTTPConnection):
    """HTTP over the socket that the testbed forwards to a node's agent."""

    def __init__(self, path: Path) -> None:
        super().__init__("localhost")
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(20 * SLOWDOWN)
        self.sock.connect(str(self.path))


class Machines:
    """A running testbed."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self.binary = binary
        self.directory = directory
        self.nodes: list[str] = []
        # Nodes that are off, cut off or paused, so that their API is of no use.
        self.unavailable: set[str] = set()
        self.returned_at: dict[str, float] = {}
        self.refresh_nodes()

    def states(self) -> dict[str, str]:
        status = json.loads(self.testbed("status", "-o", "json"))
        return {node["name"]: node["state"] for node in status["nodes"]}

    def refresh_nodes(self) -> None:
        self.nodes = [node for node, state in self.states().items() if state != "removed"]

    def testbed(self, command: str, *arguments: str, stdin: bytes = b"", seconds: float = LONG_TIMEOUT) -> str:
        argv = [str(self.binary), command, "--directory", str(self.directory), *arguments]
        description = " ".join([command, *arguments])
        try:
            result = subprocess.run(argv, input=stdin, capture_output=True, timeout=seconds * SLOWDOWN, check=False)
        except subprocess.TimeoutExpired as error:
            output = (error.stdout or b"").decode(errors="replace")
            raise UnavailableError(f"{description}: no result after {error.timeout:.0f} s\n{output}") from None

        output = result.stdout.decode(errors="replace")
        require(result.returncode == 0, f"{description}: exit code {result.returncode}\n{output}{result.stderr.decode(errors='replace')}")
        return output.strip()

    def shell(self, node: str, script: str, stdin: bytes = b"", seconds: float = TIMEOUT) -> str:
        return self.testbed("shell", node, "sh", "-ec", script, stdin=stdin, seconds=seconds)

    def on_all(self, script: str, stdin: bytes = b"") -> list[str]:
        return in_parallel(lambda node: self.shell(node, script, stdin), self.nodes)

    def skein(self, arguments: str, seconds: float = TIMEOUT) -> str:
        """Runs the command on the node that has been available the longest: after a boot, an agent needs 10 s or more to start."""
        available = [node for node in self.nodes if node not in self.unavailable]
        node = min(available, key=lambda node: self.returned_at.get(node, 0))
        return self.shell(node, f"skein {arguments}", seconds=seconds)

    def check_refused(self, arguments: str, reason: str) -> None:
        output = self.skein(f"{arguments} 2>&1 && echo accepted || true")
        check(reason in output and not output.endswith("accepted"), f"'skein {arguments}' did not fail with '{reason}':\n{output}")

    def install(self, node: str, program: Path) -> None:
        target = f"/usr/bin/{program.name}"
        self.shell(node, f"cat >{target}; chmod +x {target}; sync {target} /usr/bin", program.read_bytes())

    def cut_power(self, node: str) -> None:
        self.unavailable.add(node)
        self.testbed("kill", node)

    def start(self, node: str) -> None:
        self.testbed("start", node)
        self.mark_available(node)

    def mark_available(self, node: str) -> None:
        self.unavailable.discard(node)
        self.returned_at[node] = time.monotonic()

    def replace(self, node: str) -> None:
        """`remove` runs `skein node rm`. The new node restores the three voters."""
        self.testbed("remove", node)
        self.testbed("add")
        self.refresh_nodes()

    def isolate(self, node: str) -> None:
        self.unavailable.add(node)
        self.testbed("partition", node)

    def heal(self) -> None:
        self.testbed("heal", "--all")
        for node in list(self.unavailable):
            self.mark_available(node)

    def kill_agent(self, node: str) -> None:
        """The agent stays down until `revive_agent`."""
        self.shell(node, f"sv once {SERVICE}; sv kill {SERVICE}")

    def revive_agent(self, node: str) -> None:
        self.shell(node, f"sv up {SERVICE}")

    def restart_agent(self, node: str) -> None:
        self.testbed("stop-agent", node)
        self.start(node)

    def request(self, method: str, path: str, body: Json | None = None) -> Json:
        """Asks the first node that answers."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        errors = []
        for node in self.nodes:
            if node in self.unavailable:
                continue

            connection = AgentConnection(self.directory / node / "agent.sock")
            try:
                connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": content_type})
                response = connection.getresponse()
                text = response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                errors.append(f"{node}: {error!r}")
                continue
            finally:
                connection.close()

            if response.status < 300:
                return dict(json.loads(text))
            errors.append(f"{node}: {response.status} {text}")
            if response.status < 500:
                break

        raise UnavailableError(f"{method} {path}: {'; '.join(errors)}")

    def get(self, path: str) -> Json:
        return self.request("GET", path)

    def items(self, path: str) -> list[Json]:
        return list(self.get(path).get("items") or [])

    def set_cordoned(self, node: str, is_cordoned: bool) -> None:
        self.request("PATCH", f"/api/v1/nodes/{node}", {"spec": {"unschedulable": is_cordoned}})

    def require_ready_nodes(self) -> None:
        for node in self.items("/api/v1/nodes"):
            conditions = {condition["type"]: condition["status"] for condition in node["status"].get("conditions", [])}
            require(conditions.get("Ready") == "True", f"{node['metadata']['name']} is not Ready")
