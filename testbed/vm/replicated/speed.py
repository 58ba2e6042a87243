"""The section `speed`: a volume against a hand-configured DRBD and the local disk. It never fails on a time."""

import re
import statistics

from machines import Machines, address_of, in_parallel
from replicas import check_writes_are_durable, until_healthy
from writer import Writer

SIZE_MIB = 256
WRITE_MIB = 48
SYNC_COUNT = 300
ROUNDS = 5
DIRECTORY = "/var/lib/reference"
ADMIN = f"drbdadm -c {DIRECTORY}/drbd.conf"
CONFIGURATION = """global {{ usage-count no; }}
resource reference {{
    device minor 100; disk /dev/loop100; meta-disk /dev/loop101;
    net {{ protocol C; connect-int 1; }}
    floating {0}:7800; floating {1}:7800;
}}
"""
ATTACH = f"""mkdir -p {DIRECTORY}/mount {DIRECTORY}/local; cd {DIRECTORY}; cat >drbd.conf
    fallocate -l {SIZE_MIB}M data; fallocate -l 4M metadata
    modprobe -a loop drbd
    losetup --direct-io=on /dev/loop100 data; losetup --direct-io=on /dev/loop101 metadata
    {ADMIN} create-md --force reference; {ADMIN} up reference"""
FORMAT = f"""until grep -q '^ *100: cs:Connected' /proc/drbd; do sleep 0.5; done
    {ADMIN} new-current-uuid --clear-bitmap reference/0; {ADMIN} primary reference
    mkfs.ext4 -q -b 4096 -E nodiscard,lazy_itable_init=0 /dev/drbd100; mount /dev/drbd100 {DIRECTORY}/mount"""
REMOVE = f"""[ -d {DIRECTORY} ] || exit 0
    umount {DIRECTORY}/mount || true; drbdsetup down reference || true; losetup -d /dev/loop100 /dev/loop101 || true
    rm -r {DIRECTORY}"""


def measure(machines: Machines, node: str, directory: str) -> tuple[float, float]:
    """Returns MiB per second and syncs per second. Like a database's log, the synced writes go to allocated blocks."""
    script = f"""cd {directory}; export LC_ALL=C
        dd if=/dev/zero of=speed bs=1M count={WRITE_MIB} oflag=direct conv=notrunc,fsync 2>&1
        dd if=/dev/zero of=speed bs=8k count={SYNC_COUNT} oflag=dsync conv=notrunc 2>&1"""
    write_seconds, sync_seconds = re.findall(r"copied, (\S+) s", machines.shell(node, script))
    return WRITE_MIB / float(write_seconds), SYNC_COUNT / float(sync_seconds)


def compare(machines: Machines, nodes: list[str], volume_directory: str) -> None:
    configuration = CONFIGURATION.format(*map(address_of, nodes)).encode()
    in_parallel(lambda node: machines.shell(node, ATTACH, configuration), nodes)
    machines.shell(nodes[0], FORMAT)

    directories = {"replicated volume": volume_directory, "plain DRBD": f"{DIRECTORY}/mount", "local disk": f"{DIRECTORY}/local"}
    # The first write allocates the blocks. The rounds then alternate, so that a change in this machine's load affects all alike.
    for directory in directories.values():
        measure(machines, nodes[0], directory)
    rounds = [{name: measure(machines, nodes[0], directory) for name, directory in directories.items()} for _ in range(ROUNDS)]

    for name in directories:
        throughput = statistics.median(results[name][0] for results in rounds)
        sync_rate = statistics.median(results[name][1] for results in rounds)
        print(f"{name:18} {throughput:6.1f} MiB/s {sync_rate:6.0f} syncs/s {1000 / sync_rate:6.2f} ms per sync")

    for index, quantity in enumerate(["throughput", "sync rate"]):
        ratios = [results["replicated volume"][index] / results["plain DRBD"][index] for results in rounds]
        print(
            f"{quantity}: {statistics.median(ratios):.2f} of plain DRBD (target: 0.95); rounds from {min(ratios):.2f} to {max(ratios):.2f}"
        )


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    writer.check_nothing_lost(machines.nodes[0])
    volume = until_healthy(machines, writer.claim)
    check_writes_are_durable(machines, volume)

    compare(machines, volume.nodes, f"{volume.mount}/data")
    machines.on_all(REMOVE)
