"""The section `waiting`: the clients of a highly available stack only wait, through a deploy, drains and power cuts."""

import contextlib
import itertools
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import database
from commands import COMPOSE, only_claim
from machines import Machines, UnavailableError, check, fetch, require, until
from replicas import check_identical, until_healthy

PROJECT = Path(__file__).parent / "notes"
PORT = 8080
NOTES = "/cgi-bin/notes"
INTERVAL = 0.05
TIMEOUT = 180
# An emulated machine cannot start psql 20 times a second, so one in this many requests reads the database, and one writes.
DATABASE_PERIOD = 80


@dataclass
class Attempt:
    method: str
    number: int
    started_at: float
    seconds: float
    error: str | None


class Client:
    """Opens 20 connections a second, however long the earlier ones wait."""

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.attempts: list[Attempt] = []

    def send(self, node: str, number: int) -> None:
        turn = number % DATABASE_PERIOD
        method = "POST" if turn == 0 else "GET"
        path = f"{NOTES}?{number}" if turn in (0, DATABASE_PERIOD // 2) else "/"

        started_at = time.monotonic()
        error = None
        try:
            fetch(node, PORT, method, path, TIMEOUT)
        except (UnavailableError, OSError) as failure:
            error = f"{method} {path} through {node}: {failure!r}"

        self.attempts.append(Attempt(method, number, started_at, time.monotonic() - started_at, error))

    @contextlib.contextmanager
    def running(self, nodes: list[str]) -> Iterator[None]:
        """Ends when every request has."""
        stop = threading.Event()
        requests: list[threading.Thread] = []

        def send_all() -> None:
            for node in itertools.cycle(nodes):
                requests.append(threading.Thread(target=self.send, args=(node, next(self.numbers)), daemon=True))
                requests[-1].start()
                if stop.wait(INTERVAL):
                    return

        sender = threading.Thread(target=send_all, daemon=True)
        sender.start()
        try:
            yield
            for node in nodes:
                until("the database", partial(fetch, node, PORT, "GET", NOTES, TIMEOUT))
        finally:
            stop.set()
            sender.join()

        for request in requests:
            request.join()

    def check_reads(self, what: str, since: float) -> None:
        attempts = [attempt for attempt in self.attempts if attempt.started_at >= since]
        reads = [attempt for attempt in attempts if attempt.method == "GET"]
        errors = [f"at {read.started_at - since:.1f} s: {read.error}" for read in reads if read.error]
        check(attempts and not errors, f"{what}: {len(errors)} of {len(attempts)} requests failed\n" + "\n".join(errors[:20]))

        failed_writes = sum(attempt.error is not None for attempt in attempts)
        longest = max(attempt.seconds for attempt in attempts)
        print(f"ok  {what}: {len(attempts)} requests, no failed GET, {failed_writes} failed writes, longest wait {longest:.1f} s")

    def check_rows(self, node: str) -> None:
        notes, _ = fetch(node, PORT, "GET", NOTES, TIMEOUT)
        rows = Counter(int(number) for number in notes.split())
        acknowledged = {attempt.number for attempt in self.attempts if attempt.method == "POST" and not attempt.error}

        check(acknowledged and acknowledged <= rows.keys(), f"acknowledged rows are missing: {sorted(acknowledged - rows.keys())}")
        check(max(rows.values()) == 1, f"rows were written twice: {[number for number, count in rows.items() if count > 1]}")
        print(f"ok  all {len(acknowledged)} acknowledged rows are stored, and no row twice")


def deploy(machines: Machines, version: int, flags: str = "") -> None:
    command = f"cd /var/tmp/notes; VERSION={version} skein stack deploy {flags} --wait --wait-timeout 600 notes 2>&1"
    output = machines.shell(machines.nodes[0], command, seconds=900)

    check("for a replacement of: db, web." in output, f"the deploy printed:\n{output}")


def run(machines: Machines) -> None:
    database.load_image(machines)
    machines.install(machines.nodes[0], COMPOSE)
    archive = subprocess.run(["tar", "-C", PROJECT, "-c", "."], check=True, stdout=subprocess.PIPE).stdout
    machines.shell(machines.nodes[0], "mkdir -p /var/tmp/notes; tar -C /var/tmp/notes -x", archive)

    deploy(machines, 1, "--highly-available 128M")
    claim = only_claim(machines)
    until_healthy(machines, claim)
    client = Client()

    started_at = time.monotonic()
    with client.running(machines.nodes):
        deploy(machines, 2)
    client.check_reads("a deploy", started_at)

    for node in machines.nodes:
        until_healthy(machines, claim)
        started_at = time.monotonic()
        with client.running(machines.nodes):
            machines.skein(f"node drain {node}")

        client.check_reads(f"a drain of {node}", started_at)
        machines.skein(f"node undrain {node}")

    for node in machines.nodes:
        until_healthy(machines, claim)
        with client.running([other for other in machines.nodes if other != node]):
            machines.cut_power(node)
            cut_at = time.monotonic()
            until("the node's death", partial(require_dead, machines, node))

        client.check_reads(f"a power cut of {node}", cut_at)
        machines.heal()
        until("the nodes", machines.require_ready_nodes)

    client.check_rows(machines.nodes[0])
    check_identical(machines, until_healthy(machines, claim))
    machines.skein("stack rm notes")


def require_dead(machines: Machines, node: str) -> None:
    conditions = machines.get(f"/api/v1/nodes/{node}")["status"]["conditions"]
    require(any(entry["type"] == "Ready" and entry["status"] == "Unknown" for entry in conditions), "it is not marked")
