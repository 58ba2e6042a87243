"""The section `commands`: containers, stacks, `volume resize` and `volume convert`, each through a fault."""

import json

from machines import CACHE, Machines, check, require, until
from replicas import CORE, VOLUMES, check_identical, delete_workloads, third_node, until_healthy
from writer import HANDLER, IMAGE, LineClient, Writer

COMPOSE = CACHE / "compose/bin/docker-compose"
CONTAINER_PORT = 8001
STACK_PORT = 8002
CUT_LINK = """table ip cut {{
    chain input {{ type filter hook input priority -100; tcp sport {port} drop; tcp dport {port} drop; }}
}}
"""
RESTORE_LINK = "nft add table ip cut; nft delete table ip cut"


def only_claim(machines: Machines) -> str:
    (claim,) = machines.items(f"{CORE}/persistentvolumeclaims")
    return str(claim["metadata"]["name"])


def survive_power_cut(machines: Machines, client: LineClient) -> None:
    claim = only_claim(machines)
    before = until_healthy(machines, claim)
    client.check_nothing_lost(before.primary)

    machines.cut_power(before.primary)
    client.check_nothing_lost(before.secondary)

    machines.heal()
    check_identical(machines, until_healthy(machines, claim))


def run_container(machines: Machines) -> None:
    machines.skein("volume create --driver replicated --opt size=32M lines")
    options = f"--detach --reschedule --name lines --publish {CONTAINER_PORT}:80 --volume lines:/data"
    machines.skein(f"run {options} {IMAGE} busybox nc -ll -p 80 -e sh -c '{HANDLER}'")

    survive_power_cut(machines, LineClient("the container", CONTAINER_PORT))
    print("ok  a container with --reschedule follows its volume")


def resize(machines: Machines) -> None:
    def size() -> str:
        return machines.skein("volume inspect --format '{{.Status.Size}}' lines")

    machines.check_refused("volume resize lines 200T", "has less than")
    machines.skein("volume resize lines 48M")
    check(size() == "48Mi", f"the volume has {size()}")
    print("ok  a size that does not fit is refused, and a smaller one is accepted afterwards")

    # The growth begins while a write waits for a peer whose loss nobody has noticed yet.
    volume = until_healthy(machines, "lines")
    machines.shell(volume.secondary, "nft -f -", CUT_LINK.format(port=volume.minor).encode())
    write = f"dd if=/dev/zero of={volume.mount}/pending bs=4k count=1 oflag=direct"
    machines.shell(volume.primary, f"{write} & skein volume resize --detach lines 64M; wait $!", seconds=90)
    LineClient("the container", CONTAINER_PORT).check_nothing_lost(volume.primary)

    machines.shell(volume.secondary, RESTORE_LINK)
    machines.skein("volume resize lines 64M")
    check(size() == "64Mi", f"the volume has {size()}")
    check_identical(machines, until_healthy(machines, "lines"))
    print("ok  growth during the loss of the link blocks nothing, and completes afterwards")


def run_stack(machines: Machines) -> None:
    service = {
        "image": IMAGE,
        "command": ["busybox", "nc", "-ll", "-p", "80", "-e", "sh", "-c", HANDLER.replace("$", "$$")],
        "ports": [f"{STACK_PORT}:80"],
        "volumes": ["data:/data"],
    }
    compose_file = {"services": {"lines": service}, "volumes": {"data": {}}}

    node = machines.nodes[0]
    machines.install(node, COMPOSE)
    deploy = "cat >/tmp/compose.yaml; skein stack deploy -c /tmp/compose.yaml --replicate-volumes 32M --wait shop"
    machines.shell(node, deploy, json.dumps(compose_file).encode())

    survive_power_cut(machines, LineClient("the stack", STACK_PORT))
    machines.skein("stack rm shop")
    print("ok  a stack of an unchanged file fails over with --replicate-volumes")


def convert(machines: Machines) -> None:
    writer = Writer(machines, 0, size_mib=16, storage_class="local-path")
    entry_node = machines.nodes[0]
    writer.check_nothing_lost(entry_node)

    def digest() -> str:
        return until("the payload's digest", lambda: machines.skein(f"exec {writer.pod} -- busybox md5sum /data/payload"))

    def check_unchanged(storage_class: str) -> None:
        def require_one_volume() -> None:
            classes = [volume["spec"]["storageClassName"] for volume in machines.items(VOLUMES)]
            require(classes == [storage_class], f"the volumes have the classes {classes}")

        writer.check_nothing_lost(entry_node)
        check(digest() == first_digest, "the payload has changed")
        until("the other volume to be deleted", require_one_volume)

    machines.skein(f"exec {writer.pod} -- busybox dd if=/dev/urandom of=/data/payload bs=1M count=20 conv=fsync")
    first_digest = digest()

    machines.check_refused(f"volume convert {writer.claim} --class replicated --size 16M", "--size")
    check_unchanged("local-path")
    print("ok  a conversion to a volume that is too small changes nothing")

    with writer.writing(entry_node):
        machines.skein(f"volume convert {writer.claim} --class replicated --size 64M")
    check_unchanged("replicated")
    volume = until_healthy(machines, writer.claim)
    check_identical(machines, volume)
    print("ok  converted to a replicated volume while in use")

    entry_node = third_node(machines, volume)
    with writer.writing(entry_node):
        machines.skein(f"volume convert --detach {writer.claim} --class local-path")
        machines.cut_power(volume.secondary)
        until("the conversion", lambda: require_class(machines, writer.claim, "local-path"))

    machines.heal()
    check_unchanged("local-path")
    print("ok  converted back to a local volume through a power cut of the secondary")


def require_class(machines: Machines, claim: str, expected: str) -> None:
    storage_class = machines.get(f"{CORE}/persistentvolumeclaims/{claim}")["spec"]["storageClassName"]
    require(storage_class == expected, f"the claim has the class {storage_class}")


def run(machines: Machines) -> None:
    run_container(machines)
    resize(machines)
    delete_workloads(machines)

    run_stack(machines)
    delete_workloads(machines)

    convert(machines)
