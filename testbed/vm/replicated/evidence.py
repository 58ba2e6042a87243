"""Prints the state of the cluster after a failure. Any part of it may be unavailable."""

from collections.abc import Callable
from functools import partial

from machines import Machines, UnavailableError
from replicas import CORE, RECORD_ANNOTATION, VOLUMES

# Nothing here touches a volume's mount, which may be suspended.
NODE_STATE = """cat /proc/drbd || true; losetup --list; grep drbd /proc/mounts || true
    echo '- blocked processes, helpers and handlers'
    ps -eo pid,stat,etimes,wchan:24,args | awk '$2 ~ /D/ || /[d]rbd|[r]eplica/' | cut -c1-200
    echo '- dmesg'; cut -d' ' -f1 /proc/uptime; dmesg | tail -60"""
LOG_LINES = 60


def volumes(machines: Machines) -> str:
    metadata = [volume["metadata"] for volume in machines.items(VOLUMES)]
    return "\n".join(f"{entry['name']} {entry.get('annotations', {}).get(RECORD_ANNOTATION)}" for entry in metadata)


def pods(machines: Machines) -> str:
    return "\n".join(
        f"{pod['metadata']['name']} on {pod['spec'].get('nodeName')}: {pod['status']}" for pod in machines.items(f"{CORE}/pods")
    )


def pod_logs(machines: Machines) -> str:
    pod = machines.get(f"{CORE}/pods/postgres-0")
    return machines.shell(pod["spec"].get("nodeName", machines.nodes[0]), "skein logs --tail 25 postgres-0 2>&1", seconds=30)


def events(machines: Machines) -> str:
    entries = machines.items("/api/v1/events")
    lines = [
        f"{event.get('lastTimestamp')} {event['involvedObject'].get('name')} {event.get('reason')}: {event.get('message')}"
        for event in entries
    ]
    return "\n".join(sorted(lines)[-25:])


def agent_log(machines: Machines, node: str) -> str:
    lines = (machines.directory / node / "agent.log").read_text(errors="replace").splitlines()
    return "\n".join(lines[-LOG_LINES:])


def show(title: str, read: Callable[[], str]) -> None:
    print(f"--- {title}")
    try:
        print(read())
    except (UnavailableError, OSError) as error:
        print(f"unavailable: {error}")


def print_all(machines: Machines) -> None:
    show("testbed", partial(machines.testbed, "status", seconds=60))
    show("records", partial(volumes, machines))
    show("pods", partial(pods, machines))
    show("events", partial(events, machines))
    show("PostgreSQL's log", partial(pod_logs, machines))

    for node in machines.nodes:
        show(node, partial(machines.shell, node, NODE_STATE, seconds=30))
        show(f"{node}: the end of {machines.directory / node / 'agent.log'}", partial(agent_log, machines, node))
