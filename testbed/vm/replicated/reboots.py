"""The section `reboots`: all machines reboot in turn, under a web service and a database."""

import contextlib
import http.client
import itertools
import json
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import database
from installation import POOL_ADDRESS
from machines import SLOWDOWN, Json, Machines, UnavailableError, address_of, check, require, until
from replicas import check_identical, until_healthy

NODE_PORT = 30080
REQUEST_INTERVAL = 0.5
REQUEST_TIMEOUT = 10
RUN_TIMEOUT = 1800
BUILD = """mkdir -p image/www; cd image; install /dev/stdin busybox; echo here >www/index.html
    printf 'FROM scratch\\nCOPY . /\\n' >Dockerfile; skein build --tag web:1 ."""
WEB = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 10
      containers:
        - name: web
          image: web:1
          command: [/busybox, httpd, -f, -p, "80", -h, /www]
          readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 3, timeoutSeconds: 10}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80, nodePort: {NODE_PORT}}}]}}
"""


def fetch(address: str, port: int) -> None:
    with contextlib.closing(http.client.HTTPConnection(address, port, timeout=REQUEST_TIMEOUT * SLOWDOWN)) as connection:
        try:
            connection.request("GET", "/")
            body = connection.getresponse().read()
        except (OSError, http.client.HTTPException) as error:
            raise UnavailableError(f"{time.strftime('%T')} {address}:{port}: {error!r}") from None

    require(body == b"here\n", f"{address}:{port} returned {body!r}")


class Visitor:
    """Sends one request after another, and retries none."""

    def __init__(self, request: Callable[[], None]) -> None:
        self.request = request
        self.count = 0
        self.failures: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        stopped = threading.Event()

        def visit() -> None:
            while not stopped.wait(REQUEST_INTERVAL):
                self.count += 1
                try:
                    self.request()
                except UnavailableError as error:
                    self.failures.append(str(error))

        thread = threading.Thread(target=visit, daemon=True)
        thread.start()
        try:
            yield
            check(thread.is_alive(), "a client has crashed")
        finally:
            stopped.set()
            thread.join()


class Observer:
    """Follows the run. Like an external load balancer, it sends no request to the node whose turn it is."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.current: Json = {}
        self.entries = itertools.cycle(machines.nodes)

    def fetch_from_a_node(self) -> None:
        node = next(node for node in self.entries if node != self.current.get("node"))
        fetch(address_of(node), NODE_PORT)

    def require_end(self) -> None:
        status = json.loads(self.machines.skein("node reboot --status -o json", seconds=30))["run"]
        current = status.get("current") or {}
        if current != self.current:
            print(f"    {time.strftime('%T')} {current}")

        self.current = current
        self.machines.unavailable = {current["node"]} if current else set()

        require(status["state"] != "Running", f"its status is {status}")
        check(status["state"] == "Succeeded", f"the run ended with {status}")


def boot_counts(machines: Machines) -> list[int]:
    return [int(count) for count in machines.on_all("journalctl --list-boots --quiet | wc -l")]


def deploy_web(machines: Machines) -> None:
    busybox = Path(shutil.which("busybox") or "/bin/busybox")
    machines.shell(machines.nodes[0], BUILD, busybox.read_bytes())
    machines.shell(machines.nodes[0], "skein apply -f -; skein rollout status deployment/web", WEB.encode())

    until("the service's address", lambda: fetch(POOL_ADDRESS, 80))


def check_inhibitor(machines: Machines) -> None:
    node = machines.nodes[-1]

    def require_obstacles(expected: list[str]) -> None:
        obstacles = machines.get(f"/skein/v1/nodes/{node}/obstacles?operation=reboot")["obstacles"]
        messages = [obstacle["message"] for obstacle in obstacles if obstacle["kind"] == "packageManager"]
        require(messages == expected, f"the obstacles are {obstacles}")

    machines.shell(node, "systemd-run --unit inhibitor systemd-inhibit --what shutdown --who tester --why testing sleep infinity")
    until("the inhibitor to be found", lambda: require_obstacles([f"tester blocks the shutdown (testing) on {node}"]))

    machines.shell(node, "systemctl stop inhibitor")
    until("the inhibitor to end", lambda: require_obstacles([]))
    print("ok  an inhibitor of logind is an obstacle to a reboot")


def run(machines: Machines) -> None:
    check_inhibitor(machines)
    deploy_web(machines)
    claim = database.deploy(machines)

    observer = Observer(machines)
    visitors = {"the node ports": Visitor(observer.fetch_from_a_node), "the LoadBalancer": Visitor(lambda: fetch(POOL_ADDRESS, 80))}
    boots = boot_counts(machines)

    with database.Client(machines.nodes) as client, contextlib.ExitStack() as running:
        until_healthy(machines, claim)
        client.next_commit()
        for visitor in visitors.values():
            running.enter_context(visitor.running())

        started_at = time.monotonic()
        machines.on_all("touch /run/reboot-required")
        print(machines.skein("node reboot --all --if-required --detach 2>&1"))
        until("the reboots", observer.require_end, RUN_TIMEOUT, interval=3)

        client.next_commit()
        client.check_nothing_lost()
        client.check_one_writer()
        print(f"ok  none of {len(client.commits)} commits was lost; the longest pause was {client.longest_pause(started_at):.0f} s")

    # No node requires a reboot now.
    machines.skein("node reboot --all --if-required")
    check(boot_counts(machines) == [count + 1 for count in boots], "not every machine has rebooted exactly once")
    check("SchedulingDisabled" not in machines.skein("get nodes"), "a node is still cordoned")
    check_identical(machines, until_healthy(machines, claim))
    print("ok  every machine rebooted once, and the copies are identical")

    for name, visitor in visitors.items():
        check(not visitor.failures, f"of {visitor.count} requests to {name}, these failed: {visitor.failures}")
        print(f"ok  none of {visitor.count} requests to {name} failed")
