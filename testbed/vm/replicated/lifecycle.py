"""The section `lifecycle`: growth, the port's protection, refusals, a removed node, and deletion."""

import contextlib
import re
from collections.abc import Iterator

from machines import Machines, check, require, until
from replicas import (
    CORE,
    MIB,
    VOLUMES,
    check_identical,
    delete_workloads,
    read_volume,
    replication_address,
    third_node,
    until_healthy,
)
from writer import Writer

SIZE_MIB = 32
GROWN_MIB = 96
HIDE_TOOLS = 'for tool in /usr/sbin/drbdadm /usr/sbin/drbdsetup; do mv "$tool" "$tool.hidden"; done'
RESTORE_TOOLS = 'for tool in /usr/sbin/drbd*.hidden; do [ ! -e "$tool" ] || mv "$tool" "${tool%.hidden}"; done; sync /usr/sbin'


def until_refused(machines: Machines, writer: Writer, pattern: str) -> str:
    """Waits until the pod or its events give a reason, and returns that."""

    def attempt() -> str:
        pod = machines.get(f"{CORE}/pods/{writer.pod}")
        claim = machines.get(f"{CORE}/persistentvolumeclaims/{writer.claim}")
        check(pod["status"]["phase"] == "Pending", f"{writer.pod} is {pod['status']['phase']}")

        uids = pod["metadata"]["uid"], claim["metadata"]["uid"]
        events = [event for event in machines.items(f"{CORE}/events") if event["involvedObject"].get("uid") in uids]
        messages = [str(entry.get("message", "")) for entry in pod["status"].get("conditions", []) + events]
        reasons = [message for message in messages if re.search(pattern, message)]
        require(reasons, f"the messages are {messages}")
        return reasons[0]

    reason = until(f"a reason that matches '{pattern}'", attempt, seconds=120)
    check(not machines.items(VOLUMES), "a volume was created despite the refusal")
    return reason


def refuse_without_space(machines: Machines) -> None:
    writer = Writer(machines, 0, size_mib=100 * 1024)
    print(f"ok  no space: {until_refused(machines, writer, 'space|free')}")
    delete_workloads(machines)


def until_tools_are_reported_missing(machines: Machines, node: str) -> None:
    def attempt() -> None:
        capacity = machines.get(f"/api/v1/nodes/{node}")["metadata"]["annotations"]["skein.dev/replication-capacity"]
        require("drbd-utils" in capacity, f"it reports {capacity}")

    until(f"{node} to report the missing tools", attempt, seconds=60)


def start_after_tools_are_installed(machines: Machines) -> Writer:
    unfit_nodes = machines.nodes[1:]
    for node in unfit_nodes:
        machines.shell(node, HIDE_TOOLS)
        machines.restart_agent(node)
        until_tools_are_reported_missing(machines, node)

    writer = Writer(machines, 0, SIZE_MIB)
    print(f"ok  only one fit node: {until_refused(machines, writer, 'drbd-utils')}")

    machines.on_all(RESTORE_TOOLS)
    until_healthy(machines, writer.claim)
    writer.check_nothing_lost(machines.nodes[0])
    print("ok  the volume is created once the tools are installed")
    return writer


def grow(machines: Machines, writer: Writer) -> None:
    claim_path = f"{CORE}/persistentvolumeclaims/{writer.claim}"

    def containers() -> list[str]:
        return [status["containerID"] for status in machines.get(f"{CORE}/pods/{writer.pod}")["status"]["containerStatuses"]]

    def require_grown() -> None:
        record = read_volume(machines, writer.claim).record
        require(record["fileSystemSize"] == GROWN_MIB * MIB, f"the record is {record}")
        capacity = machines.get(claim_path)["status"]["capacity"]["storage"]
        require(capacity == f"{GROWN_MIB}Mi", f"the claim's capacity is {capacity}")

    containers_before = containers()
    with writer.writing(machines.nodes[0]):
        machines.request("PATCH", claim_path, {"spec": {"resources": {"requests": {"storage": f"{GROWN_MIB}Mi"}}}})
        until("the volume to grow", require_grown)

    volume = until_healthy(machines, writer.claim)
    machines.shell(volume.primary, f"dd if=/dev/urandom of={volume.mount}/data/filler bs=1M count={SIZE_MIB + 16} conv=fsync")
    writer.check_nothing_lost(machines.nodes[0])
    check(containers() == containers_before, "the pod was restarted")
    check_identical(machines, volume)
    print(f"ok  grown from {SIZE_MIB} to {GROWN_MIB} MiB while in use")


@contextlib.contextmanager
def listening(machines: Machines, node: str, port: int) -> Iterator[None]:
    pid = machines.shell(node, f"busybox nc -ll -p {port} -e echo reached </dev/null >/dev/null 2>&1 & echo $!")
    try:
        yield
    finally:
        machines.shell(node, f"kill {pid}")


def admit_only_the_peer(machines: Machines, writer: Writer) -> None:
    """A connected DRBD does not listen, so every attempt would fail. Another listener takes its place."""
    volume = until_healthy(machines, writer.claim)
    stranger = third_node(machines, volume)

    def check_port(node: str, peer: str) -> None:
        # The pause keeps nc's input open until the answer has come. A missing nc (127) must not pass for a closed port.
        probe = f"sleep 2 | busybox nc -w 3 {replication_address(machines, volume, node)} {volume.minor} 2>&1 || [ $? != 127 ]"
        with listening(machines, node, volume.minor):
            until(
                f"{peer} to reach the port of {node}", lambda: require(machines.shell(peer, probe) == "reached", "it does not"), seconds=30
            )

            check("reached" not in machines.shell(stranger, probe), f"{stranger} reaches the replication port of {node}")
            from_pod = machines.shell(volume.primary, f"skein exec {writer.pod} -- sh -c '{probe}'")
            check("reached" not in from_pod, f"a pod on {volume.primary} reaches the replication port of {node}")

    check_port(volume.primary, volume.secondary)
    check_port(volume.secondary, volume.primary)
    print("ok  the peer reaches the replication port; a pod and the third node do not")


def replace_removed_secondary(machines: Machines, writer: Writer) -> None:
    before = until_healthy(machines, writer.claim)
    machines.cut_power(before.secondary)
    writer.check_nothing_lost(before.primary)

    machines.replace(before.secondary)
    until("a new copy", lambda: require(before.secondary not in read_volume(machines, writer.claim).nodes, "the record has the old one"))
    volume = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(volume.primary)
    check_identical(machines, volume)
    print(f"ok  the copy of the removed {before.secondary} was replaced on {volume.secondary}")


def run(machines: Machines) -> None:
    refuse_without_space(machines)
    writer = start_after_tools_are_installed(machines)
    grow(machines, writer)
    admit_only_the_peer(machines, writer)
    replace_removed_secondary(machines, writer)
