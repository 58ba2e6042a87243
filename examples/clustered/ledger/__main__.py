"""Usage: python3 -m ledger COMMAND

write             Write until stopped
lead NODE         Make the member on this node the leader
failed-over NODE  Check that the members on the other nodes have one leader, take writes and have lost none
recovered         Check the same of all members, and that they are ready for another failure
self-test         Erase an acknowledged write, and check that the loss is found
"""

import json
import os
import ssl
import sys
import time
import urllib.request
from pathlib import Path

from .journal import PAUSE, acknowledged, write_forever
from .programs import PROGRAMS, Member
from .waiting import eventually, require

NAME = os.environ["PROGRAM"]
PROGRAM = PROGRAMS[NAME]
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
MEMBERS = 3
NEW_WRITES = 20
WAIT_SECONDS = 90


class LostWritesError(Exception):
    pass


def members(without_node: str | None = None) -> list[Member]:
    namespace = (ACCOUNT / "namespace").read_text()
    request = urllib.request.Request(
        f"https://kubernetes.default.svc/api/v1/namespaces/{namespace}/pods?labelSelector=app%3D{NAME}",
        headers={"Authorization": "Bearer " + (ACCOUNT / "token").read_text()},
    )
    with urllib.request.urlopen(request, timeout=5, context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt")) as response:
        pods = json.load(response)["items"]

    found = []
    for pod in pods:
        status = pod["status"]
        if status.get("podIP") and pod["spec"]["nodeName"] != without_node:
            is_ready = any(entry["type"] == "Ready" and entry["status"] == "True" for entry in status["conditions"])
            found.append(Member(pod["metadata"]["name"], pod["spec"]["nodeName"], status["podIP"], is_ready))

    expected = MEMBERS - 1 if without_node else MEMBERS
    require(len(found) == expected and all(member.is_ready for member in found), f"expected {expected} ready members: {found}")
    return found


def leader(without_node: str | None = None) -> Member:
    group = members(without_node)
    leaders = [member for member in group if PROGRAM.is_leader(member)]
    require(len(leaders) == 1, f"expected one leader: {leaders}")

    if without_node is None:
        PROGRAM.check_can_fail_over(leaders[0], group)

    return leaders[0]


def wait_for_writes() -> None:
    start = time.time_ns()
    eventually(lambda: require(sum(number > start for number in acknowledged()) >= NEW_WRITES, "writes did not resume"), WAIT_SECONDS)


def verify(without_node: str | None = None, seconds: int = WAIT_SECONDS) -> None:
    current = eventually(lambda: leader(without_node), WAIT_SECONDS)
    wait_for_writes()
    expected = set(acknowledged())

    def compare() -> None:
        for member in members(without_node):
            if lost := expected - PROGRAM.read(member):
                raise LostWritesError(f"{member.name} lacks {len(lost)} of {len(expected)} acknowledged writes, first {min(lost)}")

    eventually(compare, seconds)
    print(f"{current.name} on {current.node} leads; none of {len(expected)} acknowledged writes is lost")


def lead(node: str) -> None:
    current = eventually(leader, WAIT_SECONDS)
    group = members()
    successors = [member for member in group if member.node == node]
    require(successors, f"no member runs on {node}: {group}")

    if current.node != node:
        # During a forced failover, Redis's old master acknowledges writes that it then discards.
        if NAME == "redis":
            PAUSE.touch()

        try:
            PROGRAM.hand_over(current, successors[0], group)
            eventually(lambda: require(leader().node == node, f"the leader did not move to {node}"), WAIT_SECONDS)
        finally:
            PAUSE.unlink(missing_ok=True)

    wait_for_writes()
    require(leader().node == node, f"the leader left {node}")


def self_test() -> None:
    number = acknowledged()[0]
    PROGRAM.erase(number)

    try:
        verify(seconds=3)
    except LostWritesError as error:
        print(f"as expected, {error}")
    else:
        sys.exit("the check missed an erased write")
    finally:
        PROGRAM.write(number)


def main() -> None:
    match sys.argv[1:]:
        case ["write"]:
            write_forever(PROGRAM)
        case ["lead", node]:
            lead(node)
        case ["failed-over", node]:
            verify(node)
        case ["recovered"]:
            verify()
        case ["self-test"]:
            self_test()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    sys.tracebacklimit = 0
    main()
