"""The section `faults`: PostgreSQL through seeded faults, with all guarantees checked after each."""

import random
import re
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import database
from machines import Machines, check, require, until
from replicas import CORE, Volume, check_identical, check_writes_are_durable, read_volume, third_node, until_healthy

Role = Literal["primary", "secondary", "third"]

MEASURED_FAULT = "power-primary"
BURST_MIB = 40
SLOW_RESYNC = "--c-plan-ahead=0 --resync-rate=1M"


@dataclass
class Round:
    """One fault, which begins with a healthy volume."""

    machines: Machines
    client: database.Client
    claim: str
    volume: Volume
    rng: random.Random
    # The seconds from a power cut to the first commit that was sent after it.
    recovery_time: float = 0

    def node(self, role: Role) -> str:
        return {"primary": self.volume.primary, "secondary": self.volume.secondary, "third": third_node(self.machines, self.volume)}[role]

    def other_copy(self, role: Role) -> str:
        return self.volume.secondary if role == "primary" else self.volume.primary

    def wait_up_to(self, seconds: float) -> None:
        time.sleep(self.rng.uniform(0, seconds))


def cut_power(role: Role, current: Round) -> None:
    cut_at = time.monotonic()
    current.machines.cut_power(current.node(role))
    current.recovery_time = current.client.next_commit(current.other_copy(role)).acknowledged_at - cut_at
    current.wait_up_to(3)


def cut_all_power(current: Round) -> None:
    for node in current.rng.sample(current.machines.nodes, len(current.machines.nodes)):
        current.machines.cut_power(node)


def isolate(role: Role, current: Round) -> None:
    current.machines.isolate(current.node(role))
    current.client.next_commit(current.other_copy(role))

    # Time for a deposed primary to acknowledge something.
    time.sleep(3)
    current.wait_up_to(10)


def cut_link(current: Round) -> None:
    """Both nodes still reach a quorum, so either may continue."""
    current.machines.testbed("partition", "--pair", *current.volume.nodes)
    current.client.next_commit()
    current.wait_up_to(10)


def kill_agent(role: Role, current: Round) -> None:
    current.machines.kill_agent(current.node(role))
    current.wait_up_to(8)
    current.machines.revive_agent(current.node(role))


def kill_agent_and_cut_peer(role: Role, current: Round) -> None:
    """The survivor's agent dies just before it is needed, or while it reacts."""
    survivor = current.node(role)
    steps = [partial(current.machines.kill_agent, survivor), partial(current.machines.cut_power, current.other_copy(role))]
    current.rng.shuffle(steps)
    for step in steps:
        step()
        current.wait_up_to(3)

    current.machines.revive_agent(survivor)
    current.client.next_commit(survivor)


def reboot_unnoticed(role: Role, current: Round) -> None:
    """An emulated boot takes longer than failure detection, so the other nodes are paused meanwhile."""
    victim = current.node(role)
    for node in current.machines.nodes:
        if node != victim:
            current.machines.testbed("pause", node)

    current.machines.testbed("reboot", victim)


def interrupt_resync(role: Role, interrupt: Callable[[Machines, str], None], current: Round) -> None:
    machines = current.machines
    volume = current.volume

    machines.isolate(volume.secondary)
    current.client.next_commit(volume.primary)
    machines.shell(volume.primary, f"dd if=/dev/urandom of={volume.mount}/burst bs=1M count={BURST_MIB} conv=notrunc,fsync")
    machines.heal()

    # The target sets the pace. It may have attached its disk again by now, so it is throttled only once it runs.
    throttle = f"""until grep -q cs:SyncTarget /proc/drbd; do sleep 0.2; done
        drbdsetup show {volume.resource} --show-defaults
        drbdsetup disk-options {volume.minor} {SLOW_RESYNC}"""
    configuration = machines.shell(volume.secondary, throttle)
    current.wait_up_to(3)
    state = machines.shell(volume.secondary, "cat /proc/drbd")
    check("cs:SyncTarget" in state, f"the resynchronization ended before the fault:\n{state}")

    interrupt(machines, current.node(role))
    time.sleep(3)
    current.wait_up_to(8)
    machines.heal()

    # The peer has adopted the throttle. This fails if a copy is not attached, and then it has none.
    options = [f"--{name}={value}" for name, value in re.findall(r"(c-plan-ahead|resync-rate)\s+(\w+);", configuration)]
    for node in volume.nodes:
        machines.shell(node, f"drbdsetup disk-options {volume.minor} {' '.join(options)} || true")


def fill_disk(role: Role, current: Round) -> None:
    current.machines.testbed("fill-disk", current.node(role))
    current.client.next_commit()
    current.wait_up_to(5)


def fail_disk(role: Role, current: Round) -> None:
    machines = current.machines
    # A forced detach can report an error although it took effect. The record shows whether it did.
    machines.shell(current.node(role), f"drbdsetup detach {current.volume.minor} --force || true")

    def require_new_epoch() -> None:
        record = read_volume(machines, current.claim).record
        require(record["epoch"] > current.volume.record["epoch"], f"it is still {record}")

    until("the record to show the failed disk", require_new_epoch)
    current.client.next_commit()


def hand_over(current: Round) -> None:
    current.machines.set_cordoned(current.volume.primary, True)
    current.machines.request("DELETE", f"{CORE}/pods/{database.NAME}-0")
    current.client.next_commit(current.volume.secondary)
    current.machines.set_cordoned(current.volume.primary, False)


KINDS: dict[str, Callable[[Round], None]] = {
    "power-primary": partial(cut_power, "primary"),
    "power-secondary": partial(cut_power, "secondary"),
    "power-third": partial(cut_power, "third"),
    "power-all": cut_all_power,
    "partition-primary": partial(isolate, "primary"),
    "partition-secondary": partial(isolate, "secondary"),
    "partition-pair": cut_link,
    "agent-primary": partial(kill_agent, "primary"),
    "agent-secondary": partial(kill_agent, "secondary"),
    "agent-primary-power-secondary": partial(kill_agent_and_cut_peer, "primary"),
    "agent-secondary-power-primary": partial(kill_agent_and_cut_peer, "secondary"),
    "resync-power-primary": partial(interrupt_resync, "primary", Machines.cut_power),
    "resync-power-secondary": partial(interrupt_resync, "secondary", Machines.cut_power),
    "resync-partition-primary": partial(interrupt_resync, "primary", Machines.isolate),
    "full-primary": partial(fill_disk, "primary"),
    "full-secondary": partial(fill_disk, "secondary"),
    "disk-primary": partial(fail_disk, "primary"),
    "disk-secondary": partial(fail_disk, "secondary"),
    "reboot-primary": partial(reboot_unnoticed, "primary"),
    "reboot-secondary": partial(reboot_unnoticed, "secondary"),
    "handover": hand_over,
}


def plan(seed: int, count: int, kinds: list[str]) -> list[str]:
    """Every kind occurs if the count allows it. A quarter of the rest is the measured fault, for a useful median."""
    rng = random.Random(seed)
    names = rng.sample(kinds, min(count, len(kinds)))
    if MEASURED_FAULT in kinds:
        names += [MEASURED_FAULT] * ((count - len(names)) // 4)

    names += rng.choices(kinds, k=count - len(names))
    rng.shuffle(names)
    return names


def play(name: str, current: Round) -> Volume:
    """Returns the volume afterwards."""
    machines = current.machines
    client = current.client

    started_at = time.monotonic()
    KINDS[name](current)
    held_at = time.monotonic()
    machines.heal()
    healed_at = time.monotonic()

    client.next_commit()
    volume = until_healthy(machines, current.claim)
    client.next_commit(volume.primary)
    pause = client.longest_pause(started_at)
    settled_at = time.monotonic()

    client.check_nothing_lost()
    client.check_one_writer()
    client.close_sessions(idle_seconds=10)
    with client.paused():
        check_identical(machines, volume)

    print(
        f"ok  no commit for {pause:5.1f} s; fault {held_at - started_at:.0f} s, heal {healed_at - held_at:.0f} s, "
        f"in sync {settled_at - healed_at:.0f} s, checks {time.monotonic() - settled_at:.0f} s; {len(client.commits)} commits"
    )
    return volume


def run(machines: Machines, seed: int, count: int, kinds: list[str], first: int) -> None:
    claim = database.deploy(machines)
    failover_times = []

    with database.Client(machines.nodes) as client:
        volume = until_healthy(machines, claim)
        check_writes_are_durable(machines, volume)

        for number, name in enumerate(plan(seed, count, kinds)[first - 1 :], start=first):
            current = Round(machines, client, claim, volume, random.Random(f"{seed}/{number}"))
            # The comparison flushed both copies. The fault must find writes that came after it.
            for _ in range(5):
                client.next_commit()
            current.wait_up_to(2)

            print(f"{time.strftime('%T')} {number:3}/{count} {name:30} {volume.primary}>{volume.secondary} ", end="", flush=True)
            volume = play(name, current)
            if name == MEASURED_FAULT:
                failover_times.append(current.recovery_time)

        client.check_nothing_lost()
        client.check_one_writer()

    if failover_times:
        samples = ", ".join(f"{seconds:.1f}" for seconds in sorted(failover_times))
        print(f"primary's power cut to first commit: median {statistics.median(failover_times):.1f} s (target: 10 s) of {samples}")
