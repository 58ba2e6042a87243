"""The section `restores`: a restored volume keeps its class, and is replicated as soon as two nodes can hold it."""

import json

import repository
from lifecycle import HIDE_TOOLS, RESTORE_TOOLS, until_tools_are_reported_missing
from machines import LONG_TIMEOUT, SERVICE, Json, Machines, check, require, until
from replicas import CORE, VOLUMES, check_identical, read_volume, until_healthy, volume_directory
from writer import IMAGE, Writer

CLAIM = "data-writer0-0"
# A replicated volume rounds this up to whole mebibytes.
CLAIM_SPEC = {"storageClassName": "replicated", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "30M"}}}


def apply_claim(machines: Machines, name: str) -> None:
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": CLAIM_SPEC}
    machines.shell(machines.nodes[0], "skein apply -f -", json.dumps(claim).encode())


def until_replicated(machines: Machines, claim: str) -> None:
    def require_one_volume() -> None:
        volumes = [volume for volume in machines.items(VOLUMES) if volume["spec"]["claimRef"]["name"] == claim]
        require(len(volumes) == 1 and "csi" in volumes[0]["spec"], f"it has {[volume['metadata'] for volume in volumes]}")

    until(f"{claim} to be replicated", require_one_volume, seconds=400)
    check_identical(machines, until_healthy(machines, claim))
    until(f"{claim} to have no problem", lambda: machines.skein(f"why pvc/{claim}"))
    apply_claim(machines, claim)


def kill_agent_during_copy(machines: Machines, claim: str) -> None:
    node = until("the new volume", lambda: read_volume(machines, claim), interval=0.3).primary
    machines.kill_agent(node)
    machines.revive_agent(node)


def check_has_one_copy(machines: Machines, output: str, reason: str) -> None:
    check("with only one copy" in output, f"the restore printed:\n{output}")
    apply_claim(machines, CLAIM)

    def require_listed() -> None:
        problems = machines.shell(machines.nodes[0], "skein why -o json || true")
        require("VolumeNotReplicated" in problems and reason in problems, problems)

    until("the volume to be listed as a problem", require_listed)


def restore_pending_claim(machines: Machines, writer: Writer) -> None:
    """Nothing could recreate its pod, so the volume must be replicated before that starts."""
    apply_claim(machines, "copy")
    machines.skein(f"volume restore copy --from {CLAIM} --detach")

    mount = {"name": "data", "mountPath": "/data"}
    spec: Json = {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "reader", "image": IMAGE, "command": ["sleep", "86400"], "volumeMounts": [mount]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "copy"}}],
    }
    machines.request("POST", f"{CORE}/pods", {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reader"}, "spec": spec})
    kill_agent_during_copy(machines, "copy")

    until_replicated(machines, "copy")
    lines = until("the pod", lambda: machines.skein("exec reader -- cat /data/lines"))
    check(writer.acknowledged <= set(lines.split()), f"the copy has the lines {lines}")

    machines.skein("delete pod reader")
    machines.skein("delete pvc copy")
    print("ok  a pending claim is restored into two copies through a kill of the agent, and its pod never restarts")


def restore_cluster(machines: Machines, writer: Writer) -> None:
    first_node, *other_nodes = machines.nodes
    directory = volume_directory(machines, first_node)
    machines.on_all(f"sv -w 60 down {SERVICE}")
    machines.on_all(f"skein node reset --yes; rm -rf {directory}; sv up {SERVICE}")
    until("the agents", lambda: machines.on_all("test -S /run/skein/agent.sock"))

    output = machines.shell(first_node, f"skein backup restore {repository.FLAGS} 2>&1", seconds=LONG_TIMEOUT)
    writer.check_nothing_lost(first_node)
    check_has_one_copy(machines, output, "voters")
    print("ok  in a cluster that is restored onto one node, the volume works, keeps its class, and is listed as a problem")

    with writer.writing(first_node):
        for node in other_nodes:
            (join,) = [line for line in machines.shell(first_node, "skein token create").splitlines() if "skein join" in line]
            machines.shell(node, join[join.index("skein join") :])

        kill_agent_during_copy(machines, CLAIM)
        until_replicated(machines, CLAIM)

    writer.check_nothing_lost(first_node)
    print("ok  it is replicated once the other nodes have joined, through a kill of the agent")


def restore_in_place(machines: Machines, writer: Writer) -> None:
    primary = until_healthy(machines, CLAIM).primary
    other_nodes = [node for node in machines.nodes if node != primary]
    for node in other_nodes:
        machines.shell(node, HIDE_TOOLS)
        machines.restart_agent(node)
        until_tools_are_reported_missing(machines, node)

    output = machines.shell(primary, f"skein volume restore {CLAIM} --yes 2>&1", seconds=LONG_TIMEOUT)
    writer.check_nothing_lost(primary)
    check_has_one_copy(machines, output, "drbd-utils")

    machines.on_all(RESTORE_TOOLS)
    until_replicated(machines, CLAIM)
    writer.check_nothing_lost(primary)
    print("ok  a volume is restored in place while only its own node can hold it, and replicated afterwards")


def run(machines: Machines) -> None:
    apply_claim(machines, CLAIM)
    writer = Writer(machines, 0, size_mib=32)
    writer.check_nothing_lost(machines.nodes[0])

    with repository.configured(machines):
        machines.skein("backup create", seconds=LONG_TIMEOUT)
        saved_lines = set(writer.acknowledged)

        for restore in restore_pending_claim, restore_in_place, restore_cluster:
            writer.acknowledged = set(saved_lines)
            restore(machines, writer)
