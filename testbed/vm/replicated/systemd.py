"""The section `systemd`: an upgrade and a graceful shutdown, which need machines with systemd."""

import contextlib
import time

from machines import LONG_TIMEOUT, Machines, UnavailableError, check, require, until
from replicas import CORE, check_identical, until_healthy
from writer import Writer

SIZE_MIB = 32


def upgrade(machines: Machines, writer: Writer) -> None:
    def container() -> str:
        return str(machines.get(f"{CORE}/pods/{writer.pod}")["status"]["containerStatuses"][0]["containerID"])

    before = until_healthy(machines, writer.claim)
    container_before = container()

    # The extra byte makes it another binary.
    script = "cp /usr/local/bin/skein /var/tmp/new; echo >>/var/tmp/new; skein upgrade --timeout 300 /var/tmp/new; rm /var/tmp/new"
    with writer.writing(before.primary):
        machines.shell(machines.nodes[0], script, seconds=LONG_TIMEOUT)

    after = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(after.primary)
    check(container() == container_before, "the pod was restarted")
    check(after.record["epoch"] == before.record["epoch"], f"the record changed from {before.record} to {after.record}")
    print("ok  an upgrade neither restarts the pod nor disconnects the copies")


def shut_down(machines: Machines, writer: Writer, node: str, survivor: str) -> None:
    agent_log = machines.directory / node / "agent.log"
    log_start = agent_log.stat().st_size

    with writer.writing(survivor):
        started_at = time.monotonic()
        machines.unavailable.add(node)
        # The shutdown may end the shell before it has answered.
        with contextlib.suppress(UnavailableError):
            machines.shell(node, "systemctl poweroff")

        until(f"{node} to power off", lambda: require(machines.states()[node] == "down", "it is still on"))
        duration = time.monotonic() - started_at

    writer.check_nothing_lost(survivor)
    machines.start(node)
    check_identical(machines, until_healthy(machines, writer.claim))

    log = agent_log.read_bytes()[log_start:].decode(errors="replace") + machines.shell(node, "journalctl --boot=-1 --no-pager")
    check("all pods on this node have stopped" in log, f"the agent of {node} did not notice the shutdown")
    for failure in "is still in use", "Failed unmounting run-skein", "timed out. Killing":
        check(failure not in log, f"the logs of {node} have '{failure}'")

    print(f"ok  {node} released its copy and powered off in {duration:.0f} s")


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    writer.check_nothing_lost(machines.nodes[0])
    upgrade(machines, writer)

    volume = until_healthy(machines, writer.claim)
    shut_down(machines, writer, volume.secondary, survivor=volume.primary)
    shut_down(machines, writer, volume.primary, survivor=volume.secondary)
