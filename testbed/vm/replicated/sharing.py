"""The sections `shared` and `slow-link`: several pods share a volume, and a pod shares a link with a resynchronization."""

import itertools

from machines import LONG_TIMEOUT, Machines, check, require, until
from replicas import CORE, DEPLOYMENTS, third_node, until_healthy
from writer import IMAGE, Writer

LIMIT_LINK = "tc qdisc replace dev eth0 root tbf rate 100mbit burst 128k latency 100ms"
UNLIMIT_LINK = "tc qdisc delete dev eth0 root 2>/dev/null || true"
SIZE_MIB = 96
# Prints the time and the KiB that are left to copy, before each synced write and after the last.
WRITE_DURING_RESYNC = """
until grep -q cs:SyncSource /proc/drbd; do sleep 0.2; done
while true; do
    read -r now _ </proc/uptime
    left=$(sed -n 's/.* oos://p' /proc/drbd)
    echo "$now $left"
    [ "$left" != 0 ] || break
    dd if=/dev/zero of=probe bs=8k count=1 oflag=append conv=notrunc,fsync status=none
done
"""


def run_shared(machines: Machines) -> None:
    claim = {"storageClassName": "replicated", "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "16Mi"}}}
    machines.request("POST", f"{CORE}/persistentvolumeclaims", {"metadata": {"name": "uploads"}, "spec": claim})

    command = ["sh", "-c", "echo >/data/$HOSTNAME; busybox sync /data; sleep 9999"]
    pod = {
        "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "c", "image": IMAGE, "command": command, "volumeMounts": [{"name": "v", "mountPath": "/data"}]}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "uploads"}}],
    }
    for name in "web", "worker":
        spec = {"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": pod}}
        machines.request("POST", DEPLOYMENTS, {"metadata": {"name": name}, "spec": spec})

    volume = until_healthy(machines, "uploads")

    def require_files(node: str, expected: list[str]) -> None:
        files = machines.shell(node, f"cd {volume.mount}/data; ls; sync .").split()
        require([file.split("-")[0] for file in files] == expected, f"the volume has {files}")

    until("both pods to write", lambda: require_files(volume.primary, ["web", "worker"]))
    machines.cut_power(volume.primary)
    until("both replacements to write", lambda: require_files(volume.secondary, ["web", "web", "worker", "worker"]))

    machines.heal()
    print("ok  the pods of a ReadWriteMany claim run together, and fail over together")


def run_slow_link(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    volume = until_healthy(machines, writer.claim)
    writer.check_nothing_lost(volume.primary)

    # The open directory keeps the volume on this node until the script has ended.
    move = f"cd {volume.mount}; skein volume move --detach {writer.claim} {third_node(machines, volume)} >&2"
    machines.shell(volume.primary, LIMIT_LINK)
    output = machines.shell(volume.primary, move + WRITE_DURING_RESYNC, seconds=LONG_TIMEOUT)
    machines.shell(volume.primary, UNLIMIT_LINK)

    times = [float(line.split()[0]) for line in output.splitlines()]
    left_mib = [int(line.split()[1]) / 1024 for line in output.splitlines()]
    pause = max(after - before for before, after in itertools.pairwise(times))
    overtaking_mib = max(before - after for before, after in itertools.pairwise(left_mib))
    print(f"{SIZE_MIB} MiB took {times[-1] - times[0]:.0f} s, beside {len(times) - 1} synced writes; the slowest took {pause:.1f} s")

    # Unlike a time, this does not depend on the machine's speed.
    check(overtaking_mib < SIZE_MIB / 10, f"one write waited while {overtaking_mib:.0f} MiB were copied")
    writer.check_nothing_lost(until_healthy(machines, writer.claim).primary)
    print(f"ok  at 100 Mbit/s, a write waits for at most {overtaking_mib:.1f} MiB of a resynchronization")
