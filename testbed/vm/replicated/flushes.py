"""The section `flushes`: no sync hangs when the peer is lost, and what was synced survives a power cut of all nodes."""

from concurrent.futures import ThreadPoolExecutor

from machines import Machines, check, require, until
from replicas import check_identical, check_writes_are_durable, read_volume, until_healthy
from writer import Writer

ROUNDS = 4
PROCESSES = 8
# An overwrite needs no journal commit, so with barriers each fdatasync is a flush without data. Only those hang.
OVERWRITE = f"""
cd /data
for file in $(busybox seq {PROCESSES}); do (
    repeated=$(busybox yes $file | busybox head -n 300)
    count=$(cat $file 2>/dev/null || echo 1000000)
    until [ -e /stop ]; do
        count=$((count + 1))
        echo $count 1<>$file && busybox sync -d $repeated || exit
        echo >/running$file
    done
    echo $file:$count
) & done
wait
busybox rm /stop /running*
"""


def lose_peer_while_syncing(machines: Machines, writer: Writer) -> list[str]:
    """Returns each file's name with its last synced value."""
    volume = until_healthy(machines, writer.claim)

    def in_pod(script: str, seconds: float = 60) -> str:
        return machines.shell(volume.primary, f"skein exec {writer.pod} -- busybox sh -c '{script}'", seconds=seconds)

    def require_new_epoch() -> None:
        require(read_volume(machines, writer.claim).record["epoch"] > volume.record["epoch"], "the record is unchanged")

    with ThreadPoolExecutor() as pool:
        output = pool.submit(in_pod, OVERWRITE, 120)
        until("the writers", lambda: in_pod(f"cat /running{PROCESSES}"), seconds=60)

        machines.shell(volume.secondary, f"drbdadm -c /run/skein/replicated/{volume.name}/drbd.conf disconnect --force {volume.resource}")
        until("the primary to continue alone", require_new_epoch)
        in_pod("echo >/stop")

        check(not output.exception(), f"a sync hangs:\n{machines.shell(volume.primary, 'ps -eo stat,wchan:30,comm | grep ^D || true')}")

    values = sorted(output.result().split())
    check(len(values) == PROCESSES, f"only these writers succeeded: {values}")
    return values


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, size_mib=16)
    volume = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(volume.primary)
    check_writes_are_durable(machines, volume)

    for _ in range(ROUNDS):
        synced = lose_peer_while_syncing(machines, writer)
    print(f"ok  no sync hangs in {ROUNDS} losses of the peer, on Linux {machines.shell(volume.primary, 'uname -r')}")

    for node in machines.nodes:
        machines.cut_power(node)
    machines.heal()

    volume = until_healthy(machines, writer.claim)
    stored = machines.shell(volume.primary, f"cd {volume.mount}/data; grep . [0-9]").split()
    check(stored == synced, f"{synced} was synced, but the volume has {stored}")
    check_identical(machines, volume)
    print("ok  the synced overwrites survive a power cut of all nodes")
