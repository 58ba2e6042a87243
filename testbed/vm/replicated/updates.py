"""The section `updates`: protected deploys of PostgreSQL on a replicated volume, with a power cut of its primary."""

import json
import time

import database
import database_image
import repository
from commands import COMPOSE, only_claim
from machines import Json, Machines, check, require, until
from replicas import VOLUMES, check_identical, until_healthy

STATUS = "/skein/v1/stack-updates/default/shop"
DEPLOY = "cd /tmp/shop; skein stack deploy --replicate-volumes 128M --wait-timeout 600 shop"
TIMEOUT = 900
PSQL = "psql -h db -U postgres -c"
GOOD_VERSION = f"{PSQL} \"create table if not exists orders as select 'kept' as note\""
BROKEN_VERSION = f"{PSQL} 'alter table orders drop column note'; exit 1"


def write_project(machines: Machines, migration: str) -> None:
    """The first node has the backups and the commands, so the database stays away from it."""
    health_check = {"test": ["CMD", "psql", "-h", "127.0.0.1", "-U", "postgres", "-c", "select"], "interval": "20s", "start_period": "9m"}
    project = {
        "services": {
            "db": {
                "image": database_image.NAME,
                "volumes": ["data:/data"],
                "ports": [f"{database.NODE_PORT}:5432"],
                "healthcheck": health_check,
                "deploy": {"placement": {"constraints": [f"node.hostname != {machines.nodes[0]}"]}},
            },
            "migrate": {
                "image": database_image.NAME,
                "entrypoint": ["sh", "-c", migration],
                "restart": "no",
                "depends_on": {"db": {"condition": "service_healthy"}},
            },
            "app": {
                "image": database_image.NAME,
                "entrypoint": ["sleep", "99999"],
                "init": True,
                "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
            },
        },
        "volumes": {"data": {}},
    }
    machines.shell(machines.nodes[0], "mkdir -p /tmp/shop; cat >/tmp/shop/compose.yaml", json.dumps(project).encode())


def until_phase(machines: Machines, phase: str | None) -> Json:
    """Also returns once the update has ended."""

    def attempt() -> Json:
        update: Json = machines.get(STATUS)["update"]
        require(update["phase"] == phase or update["endedAt"], f"the update is {update}")
        return update

    return until(f"the phase {phase or 'at its end'}", attempt, TIMEOUT, interval=0.2)


def check_data(machines: Machines, client: database.Client) -> None:
    client.next_commit()
    client.check_nothing_lost()
    check(until("the orders", lambda: client.query("select note from orders")) == ["kept"], "the orders have changed")
    until_healthy(machines, only_claim(machines), TIMEOUT)


def fail_update(machines: Machines, client: database.Client, power_cut_in: str | None) -> None:
    write_project(machines, BROKEN_VERSION)
    primary = until_healthy(machines, only_claim(machines)).primary
    machines.shell(machines.nodes[0], f"{DEPLOY} --protected --detach", seconds=TIMEOUT)
    started_at = time.monotonic()

    if power_cut_in:
        check(until_phase(machines, power_cut_in)["phase"] == power_cut_in, f"the phase {power_cut_in} was missed")
        machines.cut_power(primary)

    update = until_phase(machines, None)
    seconds = time.monotonic() - started_at
    check(update["phase"] == "rolledBack" and update["discardedBackup"], f"the update has ended as {update}")

    machines.heal()
    until("the nodes", machines.require_ready_nodes)
    until("the replaced volume to be deleted", lambda: require(len(machines.items(VOLUMES)) == 1, "it still exists"))
    check_data(machines, client)

    fault = f"a power cut in the phase {power_cut_in}" if power_cut_in else "no fault"
    print(f"ok  rolled back after {seconds:.0f} s with {fault}, and none of {len(client.commits)} commits was lost")


def run(machines: Machines) -> None:
    database.load_image(machines)
    machines.install(machines.nodes[0], COMPOSE)
    write_project(machines, GOOD_VERSION)
    machines.shell(machines.nodes[0], f"{DEPLOY} --wait", seconds=TIMEOUT)

    with repository.configured(machines), database.Client(machines.nodes) as client:
        check_data(machines, client)
        for phase in None, "starting", "restoring":
            fail_update(machines, client, phase)

        write_project(machines, f"{GOOD_VERSION}; {PSQL} 'create table added ()'")
        machines.shell(machines.nodes[0], f"{DEPLOY} --protected", seconds=TIMEOUT)
        check_data(machines, client)
        print("ok  a good version is admitted")

    check_identical(machines, until_healthy(machines, only_claim(machines)))
    machines.skein("stack rm shop")
