"""The section `verify`: differing copies are found, and only the user's choice overwrites one."""

import contextlib
from collections.abc import Iterator

from health import until_recovered, until_state
from machines import Machines, check, require, until
from replicas import Volume, check_identical, data_file, read_volume, third_node, until_healthy
from writer import Writer

# More than one of the ranges that are compared at a time, and no multiple of them.
SIZE_MIB = 40


class Sample:
    """A file of one block, which can be read and corrupted below DRBD."""

    def __init__(self, machines: Machines, volume: Volume) -> None:
        self.machines = machines
        self.volume = volume

        machines.shell(volume.primary, f"cd {volume.mount}; echo good >sample; fsfreeze -f .; fsfreeze -u .")
        self.block = int(machines.shell(volume.primary, f"debugfs -c -R 'blocks /sample' /dev/drbd{volume.minor}"))

    def corrupt(self, node: str) -> None:
        file = data_file(self.machines, self.volume, node)
        self.machines.shell(node, f"echo torn | dd of={file} bs=4k seek={self.block} conv=notrunc,sync oflag=direct")

    def check_text(self, node: str, expected: str) -> None:
        file = data_file(self.machines, self.volume, node)
        text = self.machines.shell(node, f"dd if={file} bs=4k skip={self.block} count=1 iflag=direct | head -c 4")
        check(text == expected, f"the copy on {node} has {text!r} instead of {expected!r}")


@contextlib.contextmanager
def overwriting(machines: Machines, volume: Volume) -> Iterator[None]:
    write = f"dd if=/dev/urandom of={volume.mount}/hot bs=16k count=64 oflag=direct conv=notrunc"
    loop = f"while [ -e /tmp/write ]; do {write}; done; touch /tmp/written"
    machines.shell(volume.primary, f"rm -f /tmp/written; touch /tmp/write; setsid sh -ec '{loop}' >/dev/null 2>&1 </dev/null &")
    try:
        yield
    finally:
        until("the writes to end", lambda: machines.shell(volume.primary, "rm -f /tmp/write; test -e /tmp/written"))


def verify_under_load(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.check_refused(f"volume verify {writer.claim} --keep {volume.primary}", "not known to differ")

    with overwriting(machines, volume):
        for _ in range(3):
            machines.skein(f"volume verify {writer.claim}")
    print("ok  blocks that are being overwritten are no difference")


def keep_primary(machines: Machines, writer: Writer, sample: Sample) -> None:
    volume = until_healthy(machines, writer.claim)
    sample.corrupt(volume.secondary)
    with overwriting(machines, volume):
        machines.check_refused(f"volume verify {writer.claim}", "differ in 4 KiB")

    machines.check_refused(f"why pvc/{writer.claim}", "--keep NODE")
    machines.check_refused(f"volume repair {writer.claim} --yes", "--keep NODE")
    machines.check_refused(f"volume move {writer.claim} {third_node(machines, volume)}", "impossible")

    machines.cut_power(volume.secondary)
    writer.check_nothing_lost(volume.primary)
    machines.heal()
    until_state(machines, volume.primary, writer.claim, "Mismatched", "differ in 4 KiB")
    sample.check_text(volume.secondary, "torn")
    print("ok  one changed block is found, and neither a move nor a resynchronization overwrites it")

    machines.skein(f"volume verify {writer.claim} --keep {volume.primary}")
    check_identical(machines, until_recovered(machines, writer))
    sample.check_text(volume.primary, "good")
    print("ok  the primary is kept")


def keep_secondary(machines: Machines, writer: Writer, sample: Sample) -> None:
    volume = until_healthy(machines, writer.claim)
    sample.corrupt(volume.primary)

    # The difference makes the verification last for several seconds.
    machines.skein(f"volume verify --detach {writer.claim}")
    machines.restart_agent(volume.primary)
    until("the result", lambda: require("end" in read_volume(machines, writer.claim).record["verification"], "it is running"))
    until_state(machines, volume.secondary, writer.claim, "Mismatched", "differ in 4 KiB")

    machines.skein(f"volume verify {writer.claim} --keep {volume.secondary}")
    check_identical(machines, until_recovered(machines, writer))
    sample.check_text(volume.primary, "good")
    print("ok  a verification outlasts its agent, and the secondary is kept")


def run(machines: Machines) -> None:
    writer = Writer(machines, 0, SIZE_MIB)
    verify_under_load(machines, writer)

    sample = Sample(machines, until_healthy(machines, writer.claim))
    keep_primary(machines, writer, sample)
    keep_secondary(machines, writer, sample)
