"""Sends the same Engine API requests to skein, at SKEIN_SOCKET, and to dockerd, at DOCKER_SOCKET, and compares the responses."""

import argparse
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import differences
from cases import CaseError
from reference import LOGS
from verdict import LISTS, Verdict

from engine import steps
from engine.client import Engine
from engine.play import load_image, play
from engine.steps import Case

HERE = Path(__file__).parent
VARIABLES = "SKEIN_SOCKET", "DOCKER_SOCKET", "IMAGE_ARCHIVE"


def run(case: Case, skein: Engine, docker: Engine) -> list[str]:
    """Returns the differences that a case shows."""
    with ThreadPoolExecutor(2) as threads:
        ours = threads.submit(play, case, skein, is_reference=False)
        theirs = threads.submit(play, case, docker, is_reference=True)

    return [
        f"{case.name}#{number} {line}"
        for number, (step, our, their) in enumerate(zip(case.steps, ours.result(), theirs.result(), strict=True), 1)
        for line in differences.between(our, their, step.compared_paths())
    ]


def check(selected: list[Case], skein: Engine, docker: Engine, *, complete: bool) -> bool:
    """Cases run one at a time, because an engine has no namespaces to keep them apart."""
    known = [entry for name in LISTS for entry in differences.load(HERE / name)]
    found: list[str] = []
    played: list[str] = []
    errors: list[CaseError] = []
    for case in selected:
        try:
            found += run(case, skein, docker)
            played.append(case.name)
        except CaseError as error:
            errors.append(error)

    LOGS.mkdir(parents=True, exist_ok=True)
    verdict = Verdict(found, known, errors)
    scope = f"{len(selected)} cases, {sum(len(case.steps) for case in selected)} steps"
    return verdict.report(scope, verdict.stale(played, complete=complete), LOGS / "engine-differences.txt")


def main() -> int:
    parser = argparse.ArgumentParser(prog="parity-docker", description=__doc__)
    parser.add_argument("prefixes", nargs="*", metavar="TOPIC[/CASE]", help="run only the cases whose names start with this")
    prefixes = parser.parse_args().prefixes
    for name in VARIABLES:
        if name not in os.environ:
            parser.error(f"{name} is not set: run `make parity-docker`")

    everything = steps.load(HERE / "cases")
    for prefix in prefixes:
        if not any(case.name.startswith(prefix) for case in everything):
            parser.error(f"no case starts with '{prefix}'")
    selected = [case for case in everything if case.name.startswith(tuple(prefixes) or "")]

    skein = Engine("skein", os.environ["SKEIN_SOCKET"])
    docker = Engine("dockerd", os.environ["DOCKER_SOCKET"])
    load_image(Path(os.environ["IMAGE_ARCHIVE"]), skein, docker)
    return 0 if check(selected, skein, docker, complete=selected == everything) else 1


if __name__ == "__main__":
    # Exit at once on Ctrl-C. The testbed cleans up.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        sys.exit(main())
    except CaseError as problem:
        sys.exit(f"parity: {problem}")
