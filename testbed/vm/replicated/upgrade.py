"""The section `upgrade`: a volume that an earlier release has written survives the upgrade, and a failover."""

from pathlib import Path

from machines import Machines, check, require, until
from replicas import CORE, check_identical, third_node, until_healthy
from writer import Writer

COMMIT_OF_RELEASE = {"0.3.0": "d64dd23", "0.4.0": "7deed22"}
PREVIOUS_RELEASE = "0.4.0"
# It cannot verify volumes, so nor can a cluster that has one of its nodes.
RELEASE_WITHOUT_VERIFICATION = "0.3.0"
INSTALL = "cd /usr/local/bin; cat >skein.new; chmod +x skein.new; mv skein.new skein; sync skein ."


def run(machines: Machines, binary: Path, release: str) -> None:
    def container() -> str:
        return str(machines.get(f"{CORE}/pods/{writer.pod}")["status"]["containerStatuses"][0]["containerID"])

    def upgrade(node: str) -> None:
        machines.shell(node, INSTALL, binary.read_bytes())
        machines.restart_agent(node)
        until(f"the agent of {node}", lambda: machines.shell(node, "skein volume ls"))
        until_healthy(machines, writer.claim)
        writer.check_nothing_lost(node)

    check(release in machines.skein("--version"), f"the cluster does not run {release}")
    writer = Writer(machines, 0, size_mib=32)
    before = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(before.primary)
    container_before = container()

    payload = f"{before.mount}/data/payload"
    digest = machines.shell(before.primary, f"head -c 8M /dev/urandom >{payload}; sync -f {payload}; md5sum {payload}")

    upgrade(before.primary)
    if release == RELEASE_WITHOUT_VERIFICATION:
        refusal = machines.shell(before.primary, f"! skein volume verify {writer.claim} 2>&1")
        check("needs cluster version" in refusal, f"a verification with mixed versions printed: {refusal}")
    else:
        until("a verification with mixed versions", lambda: machines.skein(f"volume verify {writer.claim}"))

    upgrade(before.secondary)
    upgrade(third_node(machines, before))
    check(container() == container_before, "the pod was restarted")

    options = f"cat /proc/fs/ext4/drbd{before.minor}/options"
    until("the remount", lambda: require("nobarrier" in machines.shell(before.primary, options), "it has barriers"))
    until("a verification", lambda: machines.skein(f"volume verify {writer.claim}"))
    print(f"ok  the pod of a volume from {release} keeps running during the upgrade")

    machines.cut_power(before.primary)
    writer.check_nothing_lost(before.secondary)
    check(machines.shell(before.secondary, f"md5sum {payload}") == digest, "the payload has changed")

    machines.heal()
    check_identical(machines, until_healthy(machines, writer.claim))
    print("ok  the volume fails over with all its data")
