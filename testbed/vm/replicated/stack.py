"""The section `stack`: nginx, an application and PostgreSQL from one Compose file, through power cuts."""

import subprocess
import time
from pathlib import Path

import database
from commands import COMPOSE, only_claim
from machines import Machines, check, fetch, require, until
from replicas import CORE, check_identical, until_healthy

PROJECT = Path(__file__).parent / "shop"
PORT = 8080
DEPLOY = "cd /tmp/shop; skein stack deploy --replicate-volumes 128M --ship-files --wait --wait-timeout 600 shop 2>&1"


def deploy(machines: Machines) -> None:
    database.load_image(machines)
    node = machines.nodes[0]
    machines.install(node, COMPOSE)

    archive = subprocess.run(["tar", "-C", PROJECT, "-c", "."], check=True, stdout=subprocess.PIPE).stdout
    machines.shell(node, "mkdir -p /tmp/shop; tar -C /tmp/shop -x", archive)

    output = machines.shell(node, DEPLOY, seconds=900)
    check("Services that survive the loss of a node: db, app, proxy." in output, f"the deploy printed:\n{output}")


def order(node: str) -> int:
    """Returns the number of orders, including this one."""
    body, server = fetch(node, PORT, "GET", "/cgi-bin/order", seconds=15)
    require(server.startswith("nginx"), f"{server} responded: {body}")
    return int(body)


def runs_of(machines: Machines, service: str) -> dict[str, str]:
    """The nodes of a service's containers, by the containers' IDs, which a restart changes."""
    runs = {}
    for pod in machines.items(f"{CORE}/pods?labelSelector=skein.dev/service%3D{service}"):
        for status in pod["status"].get("containerStatuses", []):
            if "running" in status["state"] and "deletionTimestamp" not in pod["metadata"]:
                runs[f"{status['containerID']} {status['restartCount']}"] = pod["spec"]["nodeName"]

    return runs


def survive_power_cut(machines: Machines, service: str) -> None:
    claim = only_claim(machines)
    until_healthy(machines, claim)

    (victim,) = runs_of(machines, service).values()
    survivors = [node for node in machines.nodes if node != victim]
    unaffected_proxies = {run for run, node in runs_of(machines, "proxy").items() if node != victim}
    orders = max(until("an order", lambda: order(survivors[0])) for _ in range(5))

    machines.cut_power(victim)
    cut_at = time.monotonic()
    orders_afterwards = until("an order after the power cut", lambda: order(survivors[0]))
    seconds = time.monotonic() - cut_at

    check(orders_afterwards > orders, f"{orders} orders were acknowledged, but the next one is number {orders_afterwards}")
    until("an order through the other node", lambda: order(survivors[1]))
    check(unaffected_proxies <= runs_of(machines, "proxy").keys(), "nginx has restarted")
    print(f"ok  serving again {seconds:.0f} s after the node of {service} lost power, with all {orders} orders")

    machines.heal()
    check_identical(machines, until_healthy(machines, claim))


def run(machines: Machines) -> None:
    deploy(machines)
    survive_power_cut(machines, "db")
    survive_power_cut(machines, "app")
    machines.skein("stack rm shop")
