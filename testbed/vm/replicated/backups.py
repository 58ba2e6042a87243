"""The section `backups`: PostgreSQL under pgbench is backed up from one instant, also while its agent is killed."""

import contextlib
import enum
import itertools
import json
import re
import statistics
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import database
import database_image
import repository
from machines import LONG_TIMEOUT, SERVICE, Json, Machines, address_of, check, require, until
from replicas import CORE, STATEFUL_SETS, check_identical, delete_workloads, until_healthy, volume_directory
from writer import IMAGE

DATA_CLAIM = "data-postgres-0"
WAL_CLAIM = "wal-postgres-0"
# More saturates an emulated node, on which restic has the lowest priority.
TRANSACTIONS_PER_SECOND = 3
# Well below the limit of a pause, which would thaw the pod anyway.
THAW_TIMEOUT = 15
# A pause can be shorter than the start of an emulated process, so this polls with builtins.
KILL_AGENT = """exec 3<> <(:)
wait_until() {{ until "$@"; do [ $SECONDS -lt 180 ] || exit 1; read -rt 0.02 -u 3 || true; done; }}
is_copying() {{ compgen -G '{volumes}/.backup-*/*/*' >/dev/null; }}
is_frozen() {{ read -r state <{cgroup}/cgroup.freeze; [ "$state" = 1 ]; }}
is_uploading() {{ pgrep -f '[r]estic.* backup ' >/dev/null; }}
{step}
printf ok >{service}/supervise/control
"""


class Step(enum.Enum):
    """A step of a backup, with the commands that wait for it."""

    FIRST_PASS = "wait_until is_copying"
    PAUSE = "wait_until is_frozen"
    UPLOAD = "wait_until is_frozen; wait_until is_uploading; sleep 1"


@dataclass(frozen=True)
class Layout:
    name: str
    data_class: str
    wal_class: str | None = None

    @property
    def claims(self) -> list[str]:
        return [DATA_CLAIM, WAL_CLAIM] if self.wal_class else [DATA_CLAIM]


REPLICATED = Layout("a replicated volume", "replicated")
LAYOUTS = [Layout("a replicated volume with a local WAL", "replicated", "local-path"), REPLICATED, Layout("a local volume", "local-path")]


@dataclass(frozen=True)
class Backup:
    """One that has reported success."""

    id: str
    copies: dict[str, Json]
    earlier_keys: set[int]

    def check_nothing_lost(self, stored_keys: set[int]) -> None:
        check(self.earlier_keys <= stored_keys, f"backup {self.id} LACKS these commits: {sorted(self.earlier_keys - stored_keys)}")


def cgroup_of(machines: Machines, node: str, pattern: str) -> str:
    return "/sys/fs/cgroup" + machines.shell(node, f"cut -d: -f3 /proc/$(pgrep -o {pattern})/cgroup")


def is_frozen(machines: Machines, node: str, cgroup: str) -> bool:
    return "frozen 1" in machines.shell(node, f"cat {cgroup}/cgroup.events")


def create(machines: Machines, claims: list[str], earlier_keys: set[int]) -> Backup | str:
    """Returns the command's output if it fails."""
    volumes = " ".join(f"--volume {claim}" for claim in claims)
    output = machines.skein(f"backup create {volumes} 2>&1 && echo succeeded || true", seconds=LONG_TIMEOUT)
    if not output.endswith("succeeded"):
        return output

    backup_id = re.findall(r"[Bb]ackup (\d[\w-]+)", output)[0]
    contents = json.loads(machines.skein(f"backup inspect {backup_id} -o json"))
    copies = {volume["claim"].removeprefix("default/"): volume["copy"] for volume in contents["volumes"]}
    check(sorted(copies) == sorted(claims), f"the backup has {contents}")
    return Backup(backup_id, copies, earlier_keys)


@contextlib.contextmanager
def under_pgbench(node: str) -> Iterator[None]:
    pgbench = [str(database_image.find_programs() / "pgbench"), "-h", address_of(node), "-p", str(database.NODE_PORT), "-U", "postgres"]
    repository.run(*pgbench, "--initialize", "--init-steps=dtgp", "postgres")

    load = ["--no-vacuum", "--client=2", "--protocol=prepared", f"--rate={TRANSACTIONS_PER_SECOND}", "--time=86400", "postgres"]
    with subprocess.Popen(["setpriv", "--pdeathsig=KILL", *pgbench, *load], stdout=subprocess.DEVNULL) as process:
        try:
            yield
            check(process.poll() is None, "pgbench has lost its connections")
        finally:
            process.kill()


class Server:
    """The running database."""

    def __init__(self, machines: Machines, client: database.Client, layout: Layout) -> None:
        self.machines = machines
        self.client = client
        self.layout = layout
        self.node = client.next_commit().node
        self.cgroup = cgroup_of(machines, self.node, "-x postgres")
        self.volumes = volume_directory(machines, self.node)

    def kill_agent_at(self, step: Step) -> None:
        script = KILL_AGENT.format(volumes=self.volumes, cgroup=self.cgroup, step=step.value, service=SERVICE)
        self.machines.shell(self.node, "bash -e", script.encode())

        def require_thawed() -> None:
            require(self.machines.shell(self.node, f"sv status {SERVICE}").startswith("down"), "the agent is running")
            require(not is_frozen(self.machines, self.node, self.cgroup), "it is FROZEN")

        until("the pod to run without its agent", require_thawed, seconds=THAW_TIMEOUT)
        self.client.next_commit()
        self.machines.revive_agent(self.node)
        until("the agent", lambda: self.machines.shell(self.node, "skein get nodes"))

    def require_clean(self) -> None:
        self.machines.require_ready_nodes()
        leftovers = self.machines.shell(self.node, f"ls -d {self.volumes}/.backup* 2>/dev/null || true; pgrep -ax skein-freezer || true")
        require(not leftovers, f"{self.node} still has {leftovers}")

    def back_up(self, kill_step: Step | None) -> Backup | str:
        earlier_keys = {commit.key for commit in list(self.client.commits)}
        with ThreadPoolExecutor(1) as pool:
            creation = pool.submit(create, self.machines, self.layout.claims, earlier_keys)
            if kill_step:
                self.kill_agent_at(kill_step)
            result = creation.result()

        until("the backup to clean up", self.require_clean)
        self.client.next_commit()
        return result


def make_backups(server: Server, count: int) -> list[Backup]:
    kill_steps = itertools.cycle([None, Step.PAUSE, None, Step.FIRST_PASS, Step.UPLOAD, None, None])
    backups = []
    for kill_step in itertools.islice(kill_steps, count):
        result = server.back_up(kill_step)
        fault = f"agent killed in the {kill_step.name.lower().replace('_', ' ')}" if kill_step else "no fault"
        if isinstance(result, str):
            check(kill_step, f"a backup failed without a fault:\n{result}")
            print(f"    {fault}: {' '.join(result.splitlines())}")
            continue

        check(all(copy.get("consistency") == "instant" for copy in result.copies.values()), f"backup {result.id} has {result.copies}")
        pauses = {copy["pausedMs"] for copy in result.copies.values()}
        check(len(pauses) == 1, f"the volumes of one pod had different pauses: {result.copies}")
        print(f"    {fault}: backup {result.id} paused the pod for {pauses.pop()} ms")
        backups.append(result)

    return backups


def restore_as_copy(machines: Machines, client: database.Client, backup: Backup) -> None:
    machines.request("DELETE", f"{STATEFUL_SETS}/{database.NAME}")
    machines.request("DELETE", f"{CORE}/services/{database.NAME}")
    machines.skein(f"volume restore data-copy-0 --from {DATA_CLAIM} --backup {backup.id}", seconds=LONG_TIMEOUT)
    state = machines.skein("volume inspect --format '{{.Driver}} {{.Status.State}}' data-copy-0")
    check(state == "replicated Healthy", f"the restored volume is {state}")

    claim = database.deploy(machines, name="copy")
    (keys,) = until("the restored database", lambda: client.query(repository.STORED_KEYS), seconds=600)
    backup.check_nothing_lost({int(key) for key in keys.split()})
    check_identical(machines, until_healthy(machines, claim))
    print("ok  'volume restore --from' gives a healthy replicated volume, on which the database starts")


def run_layout(machines: Machines, layout: Layout, count: int) -> None:
    database.deploy(machines, layout.data_class, wal_class=layout.wal_class)
    entry_node = machines.nodes[1]
    with database.Client([entry_node]) as client, under_pgbench(entry_node):
        backups = make_backups(Server(machines, client, layout), count)
        check(len(client.first_contact) == 1, f"the database was restarted: {client.first_contact}")

    with repository.downloaded(machines) as copy:
        for backup in backups:
            snapshots = {claim: volume["snapshot"] for claim, volume in backup.copies.items()}
            backup.check_nothing_lost(repository.check_database(copy, snapshots[DATA_CLAIM], snapshots.get(WAL_CLAIM)))

    pauses = [backup.copies[DATA_CLAIM]["pausedMs"] for backup in backups]
    mebibytes = sum(volume["bytes"] for volume in backups[-1].copies.values()) >> 20
    print(f"ok  {layout.name}: the {len(backups)} successful backups of {count} pass pg_amcheck, and have every earlier commit")
    print(f"    pause for {mebibytes} MiB: median {statistics.median(pauses):.0f} ms, longest {max(pauses)} ms")

    if layout == REPLICATED:
        restore_as_copy(machines, client, backups[-1])


def keep_users_pause(machines: Machines) -> None:
    """The second container keeps the volume changing, so that the backup has to pause it."""
    node = machines.nodes[1]
    start = f"run --detach --node {node} --stop-timeout 1 --volume shared:/data"
    machines.skein(f"{start} --name paused {IMAGE} busybox sleep 86400")
    machines.skein(f"{start} --name busy {IMAGE} sh -c 'while sleep 0.2; do echo line >>/data/lines; done'")
    machines.skein("pause paused")

    result = create(machines, ["shared"], set())
    check(isinstance(result, Backup) and result.copies["shared"]["consistency"] == "instant", f"the backup is {result}")

    cgroup = cgroup_of(machines, node, "-f '^busybox sleep 86400'")
    check(is_frozen(machines, node, cgroup), "the backup has thawed a container that the user had paused")
    check(not is_frozen(machines, node, cgroup_of(machines, node, "-f '^sh -c while'")), "the other container is still frozen")

    machines.skein("unpause paused")
    check(not is_frozen(machines, node, cgroup), "the container is frozen after 'skein unpause'")
    print("ok  a container that the user has paused stays paused")


def run(machines: Machines, count: int) -> None:
    with repository.configured(machines, "--max-pause 60s --keep 1000"):
        keep_users_pause(machines)

        for index, layout in enumerate(LAYOUTS[:count]):
            delete_workloads(machines)
            run_layout(machines, layout, len(range(index, count, len(LAYOUTS))))
