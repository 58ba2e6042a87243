"""Sends the same requests to skein, at KUBECONFIG, and to kube-apiserver, and compares the responses."""

import argparse
import os
import secrets
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cases
import differences
import generated
import markers
import reference
import sequences
from cases import Case, CaseError
from differences import Known
from normalize import Normalizer
from play import play
from server import Kubeconfig, Server
from verdict import LISTS, Verdict

HERE = Path(__file__).parent
# Set inside --shell: the process that holds the running reference.
HOLDER = "SKEIN_PARITY_REFERENCE"
CONCURRENT_CASES = 4
GENERATED_PERCENT = 10


def run(case: Case, skein: Server, peer: Server) -> list[str] | CaseError:
    """Returns the differences that a case shows."""
    namespace = f"parity-{secrets.token_hex(4)}"
    try:
        theirs = play(case, peer, namespace, is_reference=True)
        ours = play(case, skein, namespace, is_reference=False)
    except CaseError as error:
        return error
    left, right = Normalizer(repr(case)), Normalizer(repr(case))
    return [
        f"{case.name}#{step.label or number} {line}".replace(namespace, "${namespace}")
        for number, (step, our, their) in enumerate(zip(case.steps, ours, theirs, strict=True), 1)
        for line in differences.between(left.response(our), right.response(their), step.compared(their["status"]))
    ]


def check(selected: list[Case], known: list[Known], skein: Server, peer: Server, *, complete: bool, sampled: bool) -> bool:
    """Prints what is wrong and a summary. Returns whether the test passed."""
    found = list(markers.differences(peer)) if complete else []
    with ThreadPoolExecutor(CONCURRENT_CASES) as threads:
        results = list(threads.map(lambda case: run(case, skein, peer), selected))
    errors = [result for result in results if isinstance(result, CaseError)]
    found += [line for result in results if isinstance(result, list) for line in result]
    played = [case.name for case, result in zip(selected, results, strict=True) if isinstance(result, list)]
    verdict = Verdict(found, known, errors)
    stale = verdict.stale(played, complete=complete)
    stale = [entry for entry in stale if not (sampled and entry.pattern.startswith(generated.TOPIC))]
    scope = f"{len(selected)} cases, {sum(len(case.steps) for case in selected)} steps"
    return verdict.report(scope, stale, reference.LOGS / "differences.txt")


def main() -> int:
    parser = argparse.ArgumentParser(prog="parity", description=__doc__)
    parser.add_argument("prefixes", nargs="*", metavar="TOPIC[/CASE]", help="run only the cases whose names start with this")
    parser.add_argument("--shell", action="store_true", help="keep both servers running and open a shell")
    parser.add_argument("--generated-seed", type=int, default=0, help="chooses the steps of the generated cases")
    parser.add_argument("--percent", type=int, default=GENERATED_PERCENT, help="how many of the generated steps to run")
    parser.add_argument("--seeds", type=int, default=4, help="the number of random sequences for each kind")
    arguments = parser.parse_args()
    if "KUBECONFIG" not in os.environ:
        parser.error("KUBECONFIG is not set: run `make parity`")
    everything = cases.load(HERE / "cases") + sequences.load(HERE / "sequences.yaml", range(arguments.seeds))
    everything += generated.load(arguments.generated_seed, arguments.percent)
    known = [entry for name in LISTS for entry in differences.load(HERE / name)]
    for prefix in arguments.prefixes:
        if not any(case.name.startswith(prefix) for case in everything):
            parser.error(f"no case starts with '{prefix}'")
    selected = [case for case in everything if case.name.startswith(tuple(arguments.prefixes) or "")]
    admin = Kubeconfig.read(Path(os.environ["KUBECONFIG"]))

    def compare(holder: int) -> int:
        peer = reference.connect(holder, admin)
        sampled = arguments.percent < 100 or arguments.generated_seed != 0
        return 0 if check(selected, known, Server(admin), peer, complete=selected == everything, sampled=sampled) else 1

    if HOLDER in os.environ:
        return compare(int(os.environ[HOLDER]))
    with reference.start(admin) as holder:
        if not arguments.shell:
            return compare(holder)
        print(f"parity: both servers run until this shell exits. Run cases with: {sys.executable} -B {HERE} [TOPIC]", flush=True)
        return subprocess.call(["bash"], env=os.environ | {HOLDER: str(holder)})


if __name__ == "__main__":
    # Exit at once on Ctrl-C. The kernel cleans up.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        sys.exit(main())
    except (CaseError, reference.StartError) as problem:
        sys.exit(f"parity: {problem}")
