"""The sections `damage` and `lasting`: faults that do not end by themselves are reported, and the volume recovers."""

from commands import CUT_LINK, RESTORE_LINK
from machines import Machines, check, require, until
from replicas import CORE, Volume, check_identical, data_file, read_volume, third_node, until_healthy
from writer import IMAGE, Writer


def until_state(machines: Machines, node: str, claim: str, state: str, problem: str = "") -> None:
    def attempt() -> None:
        shown = machines.shell(node, "skein volume inspect --format '{{.Status.State}} {{.Status.Problems}}' " + claim)
        require(shown.startswith(state) and problem in shown, f"it is {shown}")

    until(f"{claim} to be {state}", attempt, interval=3)


def until_secondary_is(machines: Machines, claim: str, state: str) -> None:
    def attempt() -> None:
        record = read_volume(machines, claim).record
        require(record["secondary"]["state"] == state, f"the record is {record}")

    until(f"the secondary to be {state}", attempt)


def until_recovered(machines: Machines, writer: Writer) -> Volume:
    until_state(machines, machines.nodes[0], writer.claim, "Healthy")
    volume = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(volume.primary)
    return volume


def cause_error(machines: Machines, writer: Writer, volume: Volume) -> None:
    machines.shell(volume.primary, f"echo test >/sys/fs/ext4/drbd{volume.minor}/trigger_fs_error")
    until_state(machines, volume.primary, writer.claim, "Damaged", "skein volume repair")


def repair_mounted_volume(machines: Machines, writer: Writer) -> None:
    cause_error(machines, writer, until_recovered(machines, writer))
    machines.check_refused(f"why pvc/{writer.claim}", "skein volume repair")
    machines.check_refused(f"volume repair {writer.claim}", "--yes")

    machines.skein(f"volume repair {writer.claim} --yes")
    until_recovered(machines, writer)
    print("ok  a file system error is reported, and repaired")


def check_before_mount(machines: Machines, writer: Writer) -> None:
    cause_error(machines, writer, until_healthy(machines, writer.claim))
    machines.skein(f"volume move {writer.claim}")

    volume = until_recovered(machines, writer)
    check(machines.shell(volume.primary, f"cat /sys/fs/ext4/drbd{volume.minor}/errors_count") == "0", "it was mounted with errors")
    print("ok  a harmless error is corrected before the next mount")


def refuse_corrupted_volume(machines: Machines, writer: Writer) -> None:
    volume = until_healthy(machines, writer.claim)
    # The freeze empties the journal, whose replay would undo the corruption.
    machines.shell(volume.primary, f"cd {volume.mount}; mkdir victim; echo text >victim/file; fsfreeze -f .; fsfreeze -u .")
    cause_error(machines, writer, volume)

    device = f"/dev/drbd{volume.minor}"
    block = int(machines.shell(volume.primary, f"debugfs -c -R 'blocks /victim' {device}"))
    machines.shell(volume.primary, f"dd if=/dev/urandom of={device} bs=4k seek={block} count=1 oflag=direct")

    machines.cut_power(volume.primary)
    until_state(machines, volume.secondary, writer.claim, "Damaged", "only 'skein volume repair'")
    output = machines.skein(f"volume repair {writer.claim} --yes")
    check("Repaired" in output, f"the repair printed: {output}")

    machines.heal()
    check_identical(machines, until_recovered(machines, writer))
    print("ok  a corrupted directory keeps the volume unmounted until a repair, which works while a node is dead")


def delete_files(machines: Machines, writer: Writer, role: str) -> None:
    before = until_healthy(machines, writer.claim)
    node = before.record[role]["node"]
    machines.shell(node, f"rm -r $(dirname {data_file(machines, before, node)})")

    until("a new copy", lambda: require(node not in read_volume(machines, writer.claim).nodes, "the record has the old one"))
    check_identical(machines, until_recovered(machines, writer))
    print(f"ok  a {role} whose files were deleted is replaced")


def stop_secondary_agent(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.testbed("stop-agent", volume.secondary)
    until_state(machines, volume.primary, writer.claim, "Degraded", f"{volume.secondary} could not continue alone")

    machines.start(volume.secondary)
    print("ok  the volume is degraded while the secondary has no agent")


def break_secondary_pod_starts(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    pods = "/var/lib/skein/pods"
    machines.shell(volume.secondary, f"mount --bind -o ro {pods} {pods}")

    spec = {"nodeName": volume.secondary, "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": IMAGE}]}
    machines.request("POST", f"{CORE}/pods", {"metadata": {"name": "trigger"}, "spec": spec})
    until_state(machines, volume.primary, writer.claim, "Degraded", f"{volume.secondary} could not continue alone")

    # Only the node's own test pod can end the condition now.
    machines.request("DELETE", f"{CORE}/pods/trigger")
    machines.shell(volume.secondary, f"umount --lazy {pods}")
    until_recovered(machines, writer)
    print("ok  the volume is degraded while the secondary cannot start pods")


def fill_primary_store(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.testbed("fill-disk", volume.primary)
    until_state(machines, volume.secondary, writer.claim, "Degraded", f"{volume.primary} could not continue alone")

    # A fit primary would record the lost connection, and resume its writes alone.
    machines.shell(volume.primary, f"drbdadm -c /run/skein/replicated/{volume.name}/drbd.conf disconnect --force {volume.resource}")
    machines.shell(volume.primary, "skein create configmap progress; skein delete configmap progress")
    check(read_volume(machines, writer.claim).record["secondary"]["state"] == "InSync", "a full node has changed the record")
    check("suspended" in machines.shell(volume.primary, f"drbdsetup status {volume.resource}"), "a full node has resumed its writes")

    machines.heal()
    print("ok  a primary with a full store makes the volume degraded, and changes nothing")


def reboot_behind_blocked_port(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.shell(volume.secondary, "nft -f -", CUT_LINK.format(port=volume.minor).encode())
    writer.check_nothing_lost(volume.primary)
    until_secondary_is(machines, writer.claim, "Joining")

    machines.cut_power(volume.primary)
    machines.start(volume.primary)
    writer.check_nothing_lost(volume.primary)
    until_state(machines, volume.primary, writer.claim, "Degraded", "cannot connect")

    machines.shell(volume.secondary, RESTORE_LINK)
    print("ok  a blocked port is reported, and does not stop a primary that reboots")


def promote_retired_copy(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    target = third_node(machines, volume)

    # The new copy never completes.
    machines.shell(target, "nft -f -", CUT_LINK.format(port=volume.minor).encode())
    machines.skein(f"volume move --detach {writer.claim} {target}")
    until_secondary_is(machines, writer.claim, "Joining")
    machines.cut_power(volume.primary)
    machines.shell(target, RESTORE_LINK)

    until_state(machines, target, writer.claim, f"Waiting for {volume.primary}")
    machines.skein(f"volume promote {writer.claim} {volume.secondary} --accept-data-loss")
    writer.check_nothing_lost(volume.secondary)

    machines.heal()
    check_identical(machines, until_recovered(machines, writer))
    print("ok  the copy that a move has retired is promoted after the primary's death")


def run_damage(machines: Machines) -> None:
    writer = Writer(machines, 0, size_mib=16)
    repair_mounted_volume(machines, writer)
    check_before_mount(machines, writer)
    refuse_corrupted_volume(machines, writer)
    delete_files(machines, writer, "secondary")
    delete_files(machines, writer, "primary")


def run_lasting(machines: Machines) -> None:
    writer = Writer(machines, 0, size_mib=16)
    stop_secondary_agent(machines, writer)
    break_secondary_pod_starts(machines, writer)
    fill_primary_store(machines, writer)
    reboot_behind_blocked_port(machines, writer)
    promote_retired_copy(machines, writer)
