"""The section `maintenance`: reports, a drain, a backup, a forced promotion and a reset, under one volume."""

import re

from machines import LONG_TIMEOUT, Machines, check, require, until
from replicas import Volume, check_identical, data_file, read_volume, third_node, until_healthy
from repository import install_restic
from writer import Writer

SIZE_MIB = 32


def until_state(machines: Machines, writer: Writer, expected: str) -> None:
    def attempt() -> None:
        state = machines.skein(f"volume inspect --format '{{{{.Status.State}}}}' {writer.claim}")
        require(state == expected, f"it is {state}")

    until(f"the state '{expected}'", attempt)


def copies_in_metrics(machines: Machines, nodes: list[str]) -> list[str]:
    """Only the leader reports them."""
    pages = [machines.shell(node, "curl -sS --unix-socket /run/skein/agent.sock http://localhost/metrics") for node in nodes]
    return re.findall(r"^skein_replicated_volume_copies_in_sync\{.*\} (\d+)", "\n".join(pages), re.MULTILINE)


def report_and_drain(machines: Machines, writer: Writer) -> None:
    volume = until_healthy(machines, writer.claim)
    survivors = [volume.primary, third_node(machines, volume)]

    check(copies_in_metrics(machines, machines.nodes) == ["2"], "the metrics do not show two copies")
    forecast = machines.skein("cluster check-failover")
    check("writer0 stops and is restarted at once" in forecast, f"check-failover expects no failover:\n{forecast}")
    print("ok  the metrics show two copies, and check-failover expects a failover")

    machines.cut_power(volume.secondary)
    until_state(machines, writer, "Degraded")
    until("the metrics to show one copy", lambda: require(copies_in_metrics(machines, survivors) == ["1"], "they do not"))
    for command in "cluster status", "doctor", "volume ls":
        report = machines.skein(f"{command} 2>&1 || true")
        check(re.search(f"{writer.claim}.*Degraded", report), f"'{command}' does not report the volume:\n{report}")

    machines.check_refused(f"node drain {volume.primary} --timeout 5s", "Degraded")
    writer.check_nothing_lost(volume.primary)
    print("ok  a degraded volume is reported, and its primary is not drained")

    machines.heal()
    with writer.writing(survivors[1]):
        machines.skein(f"node drain {volume.primary}")
    check(read_volume(machines, writer.claim).primary == volume.secondary, "the drained node still has the primary")
    writer.check_nothing_lost(volume.secondary)
    machines.skein(f"node undrain {volume.primary}")
    print("ok  a drain waits for the other copy, and switches to it")


def back_up_and_restore(machines: Machines, writer: Writer) -> None:
    install_restic(machines)

    before = until_healthy(machines, writer.claim)
    configure = "echo password >/tmp/password; skein backup configure --repository /srv/backup --password-file /tmp/password --every off"
    machines.shell(third_node(machines, before), f"mkdir -p /srv; {configure}; skein backup create", seconds=LONG_TIMEOUT)

    saved_lines = set(writer.acknowledged)
    writer.check_nothing_lost(before.primary)
    later_lines = writer.acknowledged - saved_lines

    machines.skein(f"volume restore {writer.claim} --yes", seconds=LONG_TIMEOUT)
    writer.acknowledged = saved_lines
    after = until_healthy(machines, writer.claim)
    check(not later_lines & writer.check_nothing_lost(after.primary), "the volume has lines from after the backup")
    check_identical(machines, after)

    machines.skein("backup disable")
    print("ok  restored from a backup into two new copies")


def promote_stale_copy(machines: Machines, writer: Writer) -> None:
    before = until_healthy(machines, writer.claim)
    machines.cut_power(before.secondary)
    shared_lines = set(writer.acknowledged)
    writer.check_nothing_lost(before.primary)
    later_lines = writer.acknowledged - shared_lines

    machines.cut_power(before.primary)
    machines.start(before.secondary)
    until_state(machines, writer, f"Waiting for {before.primary}")
    machines.check_refused(f"volume promote {writer.claim} {before.secondary}", "--accept-data-loss")

    machines.skein(f"volume promote {writer.claim} {before.secondary} --accept-data-loss")
    writer.acknowledged = shared_lines
    writer.check_nothing_lost(before.secondary)

    machines.heal()
    after = until_healthy(machines, writer.claim)
    check(not later_lines & writer.check_nothing_lost(after.primary), "the former primary has overwritten the promoted copy")
    check_identical(machines, after)
    print("ok  a stale copy waits until it is promoted, and then overwrites the former primary")


def check_released(machines: Machines, volume: Volume, node: str, data: str) -> None:
    leftovers = machines.shell(node, f"test -s {data}; losetup --all; drbdsetup show; grep /dev/drbd /proc/mounts || true")
    check(not leftovers, f"{node} still uses {volume.name}:\n{leftovers}")


def reset_primary(machines: Machines, writer: Writer) -> None:
    before = until_healthy(machines, writer.claim)
    data = data_file(machines, before, before.primary)

    with writer.writing(before.secondary):
        machines.testbed("stop-agent", before.primary)
        machines.shell(before.primary, "skein node reset --yes")
    check_released(machines, before, before.primary, data)

    machines.cut_power(before.primary)
    machines.replace(before.primary)
    until("a new copy", lambda: require(before.primary not in read_volume(machines, writer.claim).nodes, "the record has the old one"))
    after = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(after.primary)
    check_identical(machines, after)
    print("ok  a reset of the primary's node releases its devices and keeps its files; the volume continues on the other copy")


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    writer.check_nothing_lost(machines.nodes[0])

    report_and_drain(machines, writer)
    back_up_and_restore(machines, writer)
    promote_stale_copy(machines, writer)
    reset_primary(machines, writer)
