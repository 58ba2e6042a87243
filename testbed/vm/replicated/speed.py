"""The section `speed`: a volume against a hand-configured DRBD and the local disk. It never fails on a time."""

import re
import statistics

from machines import Machines, address_of, in_parallel
from replicas import Volume, check_writes_are_durable, replication_address, until_healthy
from writer import Writer

SIZE_MIB = 256
WRITE_MIB = 48
SYNC_COUNT = 300
ROUNDS = 5
DIRECTORY = "/var/lib/reference"
CONFIGURATION = """global {{ usage-count no; }}
resource reference{minor} {{
    device minor {minor}; disk /dev/loop{minor}; meta-disk /dev/loop{minor}0;
    net {{ protocol C; connect-int 1; }}
    floating {0}:7{minor}; floating {1}:7{minor};
}}
"""
ATTACH = """mkdir -p {directory}/mount; cd {directory}; cat >drbd.conf
    fallocate -l {size}M data; fallocate -l 4M metadata
    losetup --direct-io=on /dev/loop{minor} data; losetup --direct-io=on /dev/loop{minor}0 metadata
    drbdadm -c drbd.conf create-md --force all; drbdadm -c drbd.conf up all"""
FORMAT = """cd {directory}; until grep -q '^ *{minor}: cs:Connected' /proc/drbd; do sleep 0.5; done
    drbdsetup new-current-uuid {minor} --clear-bitmap; drbdsetup primary {minor}
    mkfs.ext4 -q -b 4096 -E nodiscard,lazy_itable_init=0 /dev/drbd{minor}; mount /dev/drbd{minor} mount"""
REMOVE = f"""[ -d {DIRECTORY} ] || exit 0
    for minor in $(ls {DIRECTORY} | grep '^[0-9]'); do
        umount {DIRECTORY}/$minor/mount || true
        drbdsetup down reference$minor || true
        losetup -d /dev/loop$minor /dev/loop${{minor}}0 || true
    done
    rm -r {DIRECTORY}"""
VOLUME = "replicated volume"
PLAIN = "plain DRBD"
PLAIN_ON_OVERLAY = "plain DRBD on the overlay"


def measure(machines: Machines, node: str, directory: str) -> tuple[float, float]:
    """Returns MiB per second and syncs per second. Like a database's log, the synced writes go to allocated blocks."""
    script = f"""cd {directory}; export LC_ALL=C
        dd if=/dev/zero of=speed bs=1M count={WRITE_MIB} oflag=direct conv=notrunc,fsync 2>&1
        dd if=/dev/zero of=speed bs=8k count={SYNC_COUNT} oflag=dsync conv=notrunc 2>&1"""
    write_seconds, sync_seconds = re.findall(r"copied, (\S+) s", machines.shell(node, script))
    return WRITE_MIB / float(write_seconds), SYNC_COUNT / float(sync_seconds)


def create_reference(machines: Machines, nodes: list[str], addresses: list[str], minor: int) -> str:
    """Returns the mount point on the first node."""
    values = {"directory": f"{DIRECTORY}/{minor}", "minor": minor, "size": SIZE_MIB}
    configuration = CONFIGURATION.format(*addresses, **values).encode()

    in_parallel(lambda node: machines.shell(node, ATTACH.format(**values), configuration), nodes)
    machines.shell(nodes[0], FORMAT.format(**values))
    return f"{DIRECTORY}/{minor}/mount"


def compare(machines: Machines, volume: Volume) -> None:
    overlay_addresses = [replication_address(machines, volume, node) for node in volume.nodes]
    directories = {
        VOLUME: f"{volume.mount}/data",
        PLAIN: create_reference(machines, volume.nodes, [address_of(node) for node in volume.nodes], minor=100),
        PLAIN_ON_OVERLAY: create_reference(machines, volume.nodes, overlay_addresses, minor=101),
        "local disk": DIRECTORY,
    }

    # The first write allocates the blocks. The rounds then alternate, so that a change in this machine's load affects all alike.
    for directory in directories.values():
        measure(machines, volume.primary, directory)
    rounds = [{name: measure(machines, volume.primary, directory) for name, directory in directories.items()} for _ in range(ROUNDS)]

    for name in directories:
        throughput = statistics.median(results[name][0] for results in rounds)
        sync_rate = statistics.median(results[name][1] for results in rounds)
        print(f"{name:26} {throughput:6.1f} MiB/s {sync_rate:6.0f} syncs/s {1000 / sync_rate:6.2f} ms per sync")

    for index, quantity in enumerate(["throughput", "sync rate"]):
        for reference in PLAIN, PLAIN_ON_OVERLAY:
            ratios = [results[VOLUME][index] / results[reference][index] for results in rounds]
            print(f"{quantity}: {statistics.median(ratios):.2f} of {reference}; rounds from {min(ratios):.2f} to {max(ratios):.2f}")


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    writer.check_nothing_lost(machines.nodes[0])
    volume = until_healthy(machines, writer.claim)
    check_writes_are_durable(machines, volume)

    compare(machines, volume)
    machines.on_all(REMOVE)
