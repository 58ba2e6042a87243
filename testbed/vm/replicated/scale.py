"""The sections `many` and `large`."""

import contextlib
import statistics
import time

from machines import Machines, check, in_parallel, require, until
from replicas import check_identical, read_volume, third_node, until_healthy
from writer import Writer

VOLUME_COUNT = 10
LARGE_MIB = 2048
PAYLOAD_MIB = 128
RESYNC_TIMEOUT = 1500


def survive_power_cut(machines: Machines, writers: list[Writer]) -> None:
    """Cuts the power of the node that has the most primaries."""
    in_parallel(lambda writer: writer.check_nothing_lost(machines.nodes[0]), writers)
    primaries = [until_healthy(machines, writer.claim, RESYNC_TIMEOUT).primary for writer in writers]
    victim = statistics.mode(primaries)
    survivor = next(node for node in machines.nodes if node != victim)

    with contextlib.ExitStack() as stack:
        for writer in writers:
            stack.enter_context(writer.writing(survivor))
        time.sleep(6)

        cut_at = time.monotonic()
        machines.cut_power(victim)

    in_parallel(lambda writer: writer.check_nothing_lost(survivor), writers)
    print(f"ok  {primaries.count(victim)} of {len(writers)} volumes failed over; all writable after {time.monotonic() - cut_at:.1f} s")

    machines.heal()
    healed_at = time.monotonic()
    volumes = [until_healthy(machines, writer.claim, RESYNC_TIMEOUT) for writer in writers]
    print(f"ok  in sync {time.monotonic() - healed_at:.0f} s after the node's return")

    for writer, volume in zip(writers, volumes, strict=True):
        writer.check_nothing_lost(survivor)
        check_identical(machines, volume)
    print("ok  nothing is lost, and the copies are identical")


def run_many(machines: Machines) -> None:
    """The first round, with one volume, gives the time to compare with."""
    writers = [Writer(machines, 0, size_mib=16)]
    survive_power_cut(machines, writers)

    writers += [Writer(machines, number, size_mib=16) for number in range(1, VOLUME_COUNT)]
    survive_power_cut(machines, writers)


def run_large(machines: Machines) -> None:
    writer = Writer(machines, 0, LARGE_MIB)
    volume = until_healthy(machines, writer.claim, RESYNC_TIMEOUT)
    payload = f"{volume.mount}/data/payload"
    fill = f"dd if=/dev/urandom of={payload} bs=1M count={PAYLOAD_MIB} conv=fsync; sync {volume.mount}/data; md5sum {payload}"
    digest = machines.shell(volume.primary, fill)

    survive_power_cut(machines, [writer])

    target = third_node(machines, read_volume(machines, writer.claim))
    started_at = time.monotonic()
    with writer.writing(target):
        machines.shell(target, f"skein volume move {writer.claim} {target}", seconds=RESYNC_TIMEOUT)
        until("the move", lambda: require(read_volume(machines, writer.claim).primary == target, f"the primary is not {target}"))
        volume = until_healthy(machines, writer.claim, RESYNC_TIMEOUT)
    print(f"ok  moved to {target}, which had no copy, in {time.monotonic() - started_at:.0f} s")

    writer.check_nothing_lost(target)
    check(machines.shell(target, f"md5sum {payload}") == digest, "the payload has changed")
    check_identical(machines, volume)
    print("ok  nothing is lost, and the copies are identical")
