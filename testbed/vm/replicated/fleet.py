"""The section `fleet`: a cluster's life from a laptop, under a writer on a replicated volume with backups.

Logins on the machines only prepare their SSH access and package repository, and check the results.
"""

import json
import re
import tempfile
import time
from pathlib import Path

import fleet_packages
import image_archive
import repository
from installation import USER, Laptop, find_package
from machines import LONG_TIMEOUT, Json, Machines, address_of, check, in_parallel, require, until
from replicas import CORE, check_identical, until_healthy
from upgrade import COMMIT_OF_RELEASE, PREVIOUS_RELEASE
from writer import IMAGE, Writer

MACHINE_COUNT = 5
# It has the backup directory, and is the clients' entry.
FIRST = "host1"
REPLACEMENT = "host4"
WITNESS = "host5"
FILES = ["-f", "cluster.json", "--ssh-config", "ssh_config"]
EXIT_INCOMPLETE = 3
TRACES = "/usr/bin/skein /var/lib/skein/member /var/lib/skein/volumes/*.replica /sys/block/drbd*"


class Fleet:
    def __init__(self, machines: Machines, laptop: Laptop, timeout_factor: int) -> None:
        self.machines = machines
        self.laptop = laptop
        self.timeout_factor = timeout_factor
        self.package = str(find_package())
        self.restic = fleet_packages.restic(laptop.home)

        machines.nodes = []
        (laptop.home / "password").write_text("password\n")

    def skein(self, *arguments: str) -> str:
        return self.laptop.skein("--kubeconfig", ".kube/config", *arguments)

    def from_file(self, command: str, *arguments: str, exit_code: int = 0) -> str:
        """The file lists the current nodes."""
        machines: list[Json] = []
        for node in self.machines.nodes:
            machines.append({"name": node, "host": address_of(node), "user": USER, "witness": node == WITNESS})

        backups = {"repository": repository.DIRECTORY, "node": FIRST, "every": "off", "credentials": {"password": {"file": "password"}}}
        document = {
            "apiVersion": "skein.dev/v1",
            "kind": "Cluster",
            "machines": machines,
            "replicatedVolumes": True,
            "settings": {"timeoutFactor": self.timeout_factor, "backups": backups},
        }
        (self.laptop.home / "cluster.json").write_text(json.dumps(document))

        started_at = time.monotonic()
        output = self.laptop.skein("cluster", command, *FILES, *arguments, exit_code=exit_code)
        print(f"{output}\n    'cluster {command}' took {time.monotonic() - started_at:.0f} s")
        return output

    def power_on(self, *nodes: str) -> None:
        for node in nodes:
            self.machines.testbed("start", node)

        in_parallel(lambda node: fleet_packages.make_repository(self.machines, node, self.restic), nodes)
        self.laptop.authorize(self.machines, list(nodes))
        self.machines.nodes += nodes

    def until_three_voters(self) -> None:
        def attempt() -> None:
            status = self.machines.get("/skein/v1/cluster")
            require(sorted(status["voters"]) == self.machines.nodes, f"the voters are {status['voters']}")

        until("three voters", attempt)


def load_image(fleet: Fleet) -> None:
    root = fleet.laptop.home / "image"
    root.mkdir()
    image_archive.add_base(root, "writer", "")

    (fleet.laptop.home / "image.tar").write_bytes(image_archive.pack(root, IMAGE, {"Env": ["PATH=/bin"]}))
    fleet.skein("image", "load", "image.tar")


def install(fleet: Fleet) -> None:
    commit = COMMIT_OF_RELEASE[PREVIOUS_RELEASE]
    package = fleet_packages.released_skein(Path(fleet.package), PREVIOUS_RELEASE, commit, fleet.laptop.home)

    fleet.power_on("host1", "host2", "host3")
    fleet.from_file("apply", "--package", str(package), "--strict")
    fleet.until_three_voters()

    check(all(PREVIOUS_RELEASE in version for version in fleet.machines.on_all("skein --version")), "another release was installed")
    print(f"ok  {PREVIOUS_RELEASE} is installed, with restic and DRBD's tools")


def upgrade(fleet: Fleet, writer: Writer) -> None:
    def container() -> str:
        return str(fleet.machines.get(f"{CORE}/pods/{writer.pod}")["status"]["containerStatuses"][0]["containerID"])

    def cluster_version() -> int:
        return int(fleet.machines.get("/skein/v1/cluster")["version"]["cluster"])

    container_before = container()
    version_before = cluster_version()

    command = ["--package", fleet.package, "--upgrade", "--timeout", "5m", "--strict"]
    fleet.from_file("apply", *command)

    for version in fleet.machines.on_all("dpkg-query --show --showformat '${Version}' skein"):
        check(f"_{version}_" in fleet.package, f"a machine has the package {version}")
    check(cluster_version() > version_before, "a node runs the old binary")
    check(container() == container_before, "the upgrade has restarted the writer")

    check(fleet.from_file("apply", *command).endswith("No changes."), "a second upgrade changed something")
    print("ok  the binaries and packages are upgraded, and the writer kept running")


def replace_dead_primary(fleet: Fleet, writer: Writer) -> None:
    machines = fleet.machines
    dead = until_healthy(machines, writer.claim).primary
    check(dead != FIRST, "the writer ignored its preferred node")

    machines.cut_power(dead)
    writer.check_nothing_lost(FIRST)

    fleet.power_on(REPLACEMENT)
    output = fleet.from_file("apply", "--package", fleet.package, "--strict", exit_code=EXIT_INCOMPLETE)
    check(output.endswith(f"Incomplete: {dead} is down."), "the last line does not name the dead machine")

    fleet.skein("node", "rm", dead)
    machines.nodes.remove(dead)
    fleet.until_three_voters()
    until_healthy(machines, writer.claim, LONG_TIMEOUT)
    print(f"ok  {REPLACEMENT} has replaced the dead {dead}")


def retire(fleet: Fleet, writer: Writer) -> None:
    machines = fleet.machines
    leaving = next(node for node in reversed(until_healthy(machines, writer.claim).nodes) if node != FIRST)

    fleet.power_on(WITNESS)
    fleet.from_file("apply", "--package", fleet.package, "--strict")

    refusal = fleet.from_file("remove", FIRST, "--yes", exit_code=1)
    check("--accept-data-loss" in refusal, "the backup directory was no obstacle")

    fleet.from_file("uninstall", leaving, "--yes")
    leftovers = machines.shell(leaving, f"ls -d {TRACES} 2>/dev/null || true")
    check(not leftovers, f"{leaving} still has: {leftovers}")

    machines.cut_power(leaving)
    machines.nodes.remove(leaving)
    fleet.until_three_voters()
    check(fleet.from_file("apply", "--strict").endswith("No changes."), "the cluster does not match its file")
    print(f"ok  {leaving} is retired, and two machines and a witness remain")


def back_up(fleet: Fleet, writer: Writer) -> None:
    """Restores the writer's volume with restic alone, outside the machines."""
    expected = set(writer.acknowledged)
    backup_id = re.findall(r"[Bb]ackup (\d[\w-]+)", fleet.skein("backup", "create"))[0]
    (volume,) = json.loads(fleet.skein("backup", "inspect", backup_id, "-o", "json"))["volumes"]

    fleet.machines.shell(FIRST, f"echo password >{repository.PASSWORD_FILE}")
    with repository.downloaded(fleet.machines) as copy:
        restored = repository.restore(copy, volume["copy"]["snapshot"], copy / "restored")
        missing = expected - set((restored / "lines").read_text().split())

    check(not missing, f"the backup LACKS these lines: {sorted(missing)}")
    print(f"ok  backup {backup_id} has all {len(expected)} lines")


def run(machines: Machines, binary: Path, timeout_factor: int) -> None:
    with tempfile.TemporaryDirectory(dir=machines.directory) as home:
        fleet = Fleet(machines, Laptop(binary, Path(home)), timeout_factor)
        install(fleet)
        load_image(fleet)

        writer = Writer(machines, 0, size_mib=32)
        until_healthy(machines, writer.claim)
        writer.check_nothing_lost(FIRST)

        with writer.writing(FIRST):
            for step in upgrade, replace_dead_primary, retire:
                step(fleet, writer)
                writer.check_nothing_lost(FIRST)

            back_up(fleet, writer)

    volume = until_healthy(machines, writer.claim)
    check(WITNESS not in volume.nodes, "the witness has a copy")
    check_identical(machines, volume)

    machines.cut_power(volume.primary)
    writer.check_nothing_lost(volume.secondary)
    print(f"ok  two identical copies remain, the volume fails over, and none of {len(writer.acknowledged)} writes was lost")
