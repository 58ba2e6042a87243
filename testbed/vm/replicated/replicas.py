"""A replicated volume as the API and its nodes show it, and the checks of its copies."""

import contextlib
import json
import re
from dataclasses import dataclass

from machines import TIMEOUT, CheckError, Json, Machines, UnavailableError, check, in_parallel, require, until

RECORD_ANNOTATION = "skein.dev/replication"
FIRST_PORT = 29000
CORE = "/api/v1/namespaces/default"
STATEFUL_SETS = "/apis/apps/v1/namespaces/default/statefulsets"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
VOLUMES = "/api/v1/persistentvolumes"
CONNECTED = "cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate"
MIB = 1 << 20
PROBE_WRITES = 300
# The position of the completed flushes in a disk's statistics.
FLUSHES_FIELD = 15


@dataclass(frozen=True)
class Volume:
    """A volume at the time when its record was read."""

    name: str
    record: Json

    @property
    def primary(self) -> str:
        return str(self.record["primary"]["node"])

    @property
    def secondary(self) -> str:
        return str(self.record["secondary"]["node"])

    @property
    def nodes(self) -> list[str]:
        return [self.primary, self.secondary]

    @property
    def minor(self) -> int:
        """Also the TCP port."""
        return FIRST_PORT + int(self.record["index"])

    @property
    def resource(self) -> str:
        return self.name

    @property
    def mount(self) -> str:
        return f"/run/skein/replicated/{self.name}/mount"

    @property
    def is_healthy(self) -> bool:
        is_in_sync = all(self.record[role]["state"] == "InSync" for role in ("primary", "secondary"))
        is_changing = self.record.get("request") or self.record.get("destination")
        return is_in_sync and not is_changing and self.record["fileSystemSize"] > 0


def read_volume(machines: Machines, claim: str) -> Volume:
    for volume in machines.items(VOLUMES):
        record = volume["metadata"].get("annotations", {}).get(RECORD_ANNOTATION)
        if record and volume["spec"].get("claimRef", {}).get("name") == claim:
            return Volume(volume["metadata"]["name"], json.loads(record))

    raise UnavailableError(f"the claim {claim} has no replicated volume")


def third_node(machines: Machines, volume: Volume) -> str:
    return next(node for node in machines.nodes if node not in volume.nodes)


def volume_directory(machines: Machines, node: str) -> str:
    return str(machines.get(f"/api/v1/nodes/{node}")["metadata"]["annotations"]["skein.dev/volumes"])


def data_file(machines: Machines, volume: Volume, node: str) -> str:
    return f"{volume_directory(machines, node)}/{volume.name}.replica/data"


def until_healthy(machines: Machines, claim: str, seconds: float = TIMEOUT) -> Volume:
    """The record may not show a recent fault yet, so the primary's kernel must agree with it."""

    def attempt() -> Volume:
        volume = read_volume(machines, claim)
        require(volume.is_healthy, f"the record is {volume.record}")
        machines.require_ready_nodes()

        state = machines.shell(volume.primary, f"grep -h -e '^ *{volume.minor}:' -e ' {volume.mount} ' /proc/drbd /proc/mounts")
        require(CONNECTED in state and volume.mount in state, f"the record is healthy, but {volume.primary} has: {state}")
        return volume

    return until(f"both copies of {claim} to be in sync", attempt, seconds, interval=2)


def check_identical(machines: Machines, volume: Volume) -> None:
    files = {node: data_file(machines, volume, node) for node in volume.nodes}

    def digests(program: str) -> list[str]:
        def digest(node: str) -> str:
            return machines.shell(
                node, f"test -s {files[node]}; dd if={files[node]} bs=4M iflag=direct status=none | {program}", seconds=900
            )

        return in_parallel(digest, volume.nodes)

    machines.shell(volume.primary, f"fsfreeze --freeze {volume.mount}")
    try:
        if len(set(digests("md5sum"))) == 1:
            return

        first, second = (output.splitlines() for output in digests("split -b 1M --filter=md5sum"))
        offsets = [offset for offset, pair in enumerate(zip(first, second, strict=False)) if pair[0] != pair[1]]
        raise CheckError(f"the copies of {volume.name} ({len(first)} and {len(second)} MiB) differ in these MiB: {offsets}")
    finally:
        machines.shell(volume.primary, f"fsfreeze --unfreeze {volume.mount}")


def check_writes_are_durable(machines: Machines, volume: Volume) -> None:
    """Killing QEMU keeps what a guest has sent to its disk, so no power cut shows a missing flush. This counts them."""

    def disk_flushes() -> list[int]:
        return [int(machines.shell(node, "cat /sys/block/vda/stat").split()[FLUSHES_FIELD]) for node in volume.nodes]

    before = disk_flushes()
    machines.shell(volume.primary, f"dd if=/dev/zero of={volume.mount}/probe bs=4k count={PROBE_WRITES} oflag=direct")

    for node, old_count, new_count in zip(volume.nodes, before, disk_flushes(), strict=True):
        check(new_count - old_count >= PROBE_WRITES, f"{node} flushed its disk {new_count - old_count} times for {PROBE_WRITES} writes")

        direct_io = machines.shell(node, f"losetup --noheadings --output DIO --associated {data_file(machines, volume, node)}")
        check(direct_io == "1", f"the loop device on {node} has direct I/O set to {direct_io!r}")


def create_workload(machines: Machines, name: str, container: Json, size_mib: int, node_port: int, classes: dict[str, str]) -> str:
    """Creates a StatefulSet with a claim at /KEY for each of `classes`, and a NodePort for its first port. Returns the claim at /data."""
    labels = {"app": name}
    preference = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [machines.nodes[1]]}]}
    pod = {
        "terminationGracePeriodSeconds": 5,
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": preference}]}},
        "containers": [{"name": name, "volumeMounts": [{"name": key, "mountPath": f"/{key}"} for key in classes], **container}],
    }
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": f"{size_mib}Mi"}}}
    stateful_set = {
        "serviceName": name,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
        "volumeClaimTemplates": [{"metadata": {"name": key}, "spec": {"storageClassName": classes[key], **claim}} for key in classes],
    }
    service = {"type": "NodePort", "selector": labels, "ports": [{"port": container["ports"][0]["containerPort"], "nodePort": node_port}]}

    metadata = {"name": name, "labels": labels}
    machines.request("POST", STATEFUL_SETS, {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": stateful_set})
    machines.request("POST", f"{CORE}/services", {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service})
    return f"data-{name}-0"


def delete_workloads(machines: Machines) -> None:
    """Deletes all workloads and claims, and checks that nothing of their volumes is left on any node."""
    for collection in STATEFUL_SETS, DEPLOYMENTS, f"{CORE}/pods", f"{CORE}/services", f"{CORE}/persistentvolumeclaims":
        for item in machines.items(collection):
            name = item["metadata"]["name"]
            if name != "kubernetes" and "deletionTimestamp" not in item["metadata"]:
                # A pod may be gone already, together with its owner. Anything that remains is reported below.
                with contextlib.suppress(UnavailableError):
                    machines.request("DELETE", f"{collection}/{name}")

    def require_no_objects() -> None:
        for collection in f"{CORE}/pods", f"{CORE}/persistentvolumeclaims", VOLUMES:
            names = [item["metadata"]["name"] for item in machines.items(collection)]
            require(not names, f"these remain: {names}")

    def require_clean(node: str) -> None:
        script = f"""ls -d {volume_directory(machines, node)}/*.replica /run/skein/replicated/*/mount /sys/block/drbd* 2>/dev/null || true
            losetup --all
            grep -e /dev/drbd -e /skein/replicated/ /proc/mounts || true
            [ ! -e /proc/drbd ] || drbdsetup show"""
        leftovers = machines.shell(node, script)
        require(not leftovers, f"{node} still has:\n{leftovers}")

    until("the deletion of pods, claims and volumes", require_no_objects)
    until("the nodes to release their copies", lambda: in_parallel(require_clean, machines.nodes), seconds=60, interval=3)


def replication_address(machines: Machines, volume: Volume, node: str) -> str:
    configuration = machines.shell(node, f"drbdsetup show {volume.resource}")
    match = re.search(r"_this_host.*?address\s+ipv4 ([\d.]+):", configuration, re.DOTALL)
    if not match:
        raise CheckError(f"{node} has no replication address:\n{configuration}")

    return match[1]
