#!/usr/bin/env -S python3 -B
"""Tests replicated volumes with the real DRBD, on three virtual machines. Needs root.

SKEIN_BIN and TESTBED_BIN name the binaries; the default is what `make release` builds. SKEIN_TEST_SLOWDOWN multiplies all timeouts.
"""

import argparse
import contextlib
import os
import secrets
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import backups
import broker
import commands
import disks
import evidence
import faults
import fleet
import flushes
import health
import installation
import lifecycle
import maintenance
import reboots
import restores
import scale
import sharing
import speed
import stack
import systemd
import updates
import upgrade
import verification
import waiting
from machines import CACHE, CHECKOUT, SERVICE, CheckError, Machines, UnavailableError, until
from replicas import delete_workloads

SKEIN = Path(os.environ.get("SKEIN_BIN") or CHECKOUT / "target/dist/skein").resolve()
TESTBED = Path(os.environ.get("TESTBED_BIN") or CHECKOUT / "target/dist/skein-testbed").resolve()
SECTIONS = [
    "faults",
    "flushes",
    "damage",
    "verify",
    "disks",
    "lasting",
    "shared",
    "slow-link",
    "many",
    "large",
    "speed",
    "commands",
    "stack",
    "waiting",
    "updates",
    "broker",
    "maintenance",
    "restores",
    "backups",
    "lifecycle",
]
SYSTEMS = ["minimal", "minimal-13", "minimal-unstable", "debian-12", "debian-13"]
# It needs other machines, and so runs alone.
SYSTEMD_SECTION = "systemd"
# It starts with bare machines and the package of `make package`, and so runs alone too.
REBOOTS_SECTION = "reboots"
# The same, with more machines, which it starts and retires itself.
FLEET_SECTION = "fleet"
BARE_SECTIONS = [[REBOOTS_SECTION], [FLEET_SECTION]]
SEPARATE_SECTIONS = [[SYSTEMD_SECTION], *BARE_SECTIONS]
# The cluster starts with an earlier release for it.
UPGRADE_SECTION = "upgrade"
# Set for the process that runs in the testbed's network.
INSIDE = "SKEIN_REPLICATED_INSIDE"
DIE_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    sections_help = (
        f"any of {', '.join(SECTIONS)} (default: all of these), or {SYSTEMD_SECTION}, {REBOOTS_SECTION} or {FLEET_SECTION} alone; "
        f"{UPGRADE_SECTION} may come first"
    )
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=sections_help)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1 << 30), help="repeats the faults, but not their timing")
    parser.add_argument("--faults", type=int, default=50, metavar="COUNT", help="the number of faults (default: 50)")
    parser.add_argument("--first-fault", type=int, default=1, metavar="NUMBER", help="skips the seed's earlier faults (default: 1)")
    parser.add_argument(
        "--kind", action="append", choices=faults.KINDS, metavar="KIND", help=f"only these faults: {', '.join(faults.KINDS)}"
    )
    parser.add_argument("--backups", type=int, default=20, metavar="COUNT", help="the number of backups (default: 20)")
    parser.add_argument(
        "--from", dest="release", choices=upgrade.COMMIT_OF_RELEASE, help=f"the release to upgrade (default: {upgrade.PREVIOUS_RELEASE})"
    )
    # Three emulated machines on two cores pause often, and may be declared dead for that.
    parser.add_argument("--timeout-factor", type=int, default=3, metavar="FACTOR", help="of failure detection (default: 3)")
    parser.add_argument("--system", choices=SYSTEMS, help="of the machines (default: minimal, or debian-12 if a section runs alone)")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running; after a failure, with its faults and volumes")
    parser.add_argument(
        "--reuse", action="store_true", help="heal, empty and use the kept cluster, and keep it; installs a changed SKEIN_BIN"
    )
    parser.add_argument("--directory", type=Path, default=CACHE / "replicated", help="for the machines' disks and logs")
    arguments = parser.parse_args()

    arguments.upgrades = arguments.sections[:1] == [UPGRADE_SECTION]
    if arguments.release and not arguments.upgrades:
        parser.error(f"--from needs {UPGRADE_SECTION} as the first section")
    arguments.release = arguments.release or upgrade.PREVIOUS_RELEASE
    if arguments.upgrades and arguments.reuse:
        parser.error(f"{UPGRADE_SECTION} needs a new cluster: omit --reuse")
    for section in arguments.sections[1:] if arguments.upgrades else arguments.sections:
        if section not in SECTIONS and arguments.sections not in SEPARATE_SECTIONS:
            parser.error(f"invalid section '{section}': choose {sections_help}")
    if arguments.sections in BARE_SECTIONS and not installation.find_package():
        parser.error(f"{arguments.sections[0]} needs a package: run 'make package'")
    if FLEET_SECTION in arguments.sections and arguments.reuse:
        parser.error(f"{FLEET_SECTION} needs new machines: omit --reuse")
    needs_systemd = arguments.sections in SEPARATE_SECTIONS
    arguments.system = arguments.system or ("debian-12" if needs_systemd else "minimal")
    if needs_systemd and not arguments.system.startswith("debian"):
        parser.error(f"{arguments.sections[0]} needs systemd: choose debian-12 or debian-13")
    if arguments.backups < 1:
        parser.error("--backups must be at least 1")
    if arguments.faults < 1:
        parser.error("--faults must be at least 1")
    if not 1 <= arguments.first_fault <= arguments.faults:
        parser.error(f"--first-fault must be between 1 and {arguments.faults}")
    for binary in SKEIN, TESTBED:
        if not binary.is_file():
            parser.error(f"{binary} does not exist: run 'make vm-replicated', or set SKEIN_BIN and TESTBED_BIN")

    arguments.directory = arguments.directory.resolve()
    return arguments


def binary_version() -> str:
    return f"{SKEIN} {SKEIN.stat().st_mtime_ns}"


def reset(machines: Machines) -> None:
    """Undoes what an interrupted run may have left."""
    machines.heal()
    machines.on_all(f"[ ! -d {SERVICE} ] || sv up {SERVICE}; {lifecycle.RESTORE_TOOLS}; {commands.RESTORE_LINK}; {speed.REMOVE}")
    machines.on_all(sharing.UNLIMIT_LINK)

    installed = machines.directory / "installed"
    if installed.read_text() != binary_version():
        print(f"installing {SKEIN}")
        machines.on_all(upgrade.INSTALL, SKEIN.read_bytes())
        for node in machines.nodes:
            machines.restart_agent(node)
        installed.write_text(binary_version())

    until("the nodes", machines.require_ready_nodes)
    for node in machines.nodes:
        machines.set_cordoned(node, False)
    delete_workloads(machines)


def run_sections(machines: Machines, arguments: argparse.Namespace) -> None:
    kinds = arguments.kind or list(faults.KINDS)
    sections: dict[str, Callable[[Machines], None]] = {
        "faults": lambda machines: faults.run(machines, arguments.seed, arguments.faults, kinds, arguments.first_fault),
        "flushes": flushes.run,
        "damage": health.run_damage,
        "verify": verification.run,
        "disks": disks.run,
        "lasting": health.run_lasting,
        "shared": sharing.run_shared,
        "slow-link": sharing.run_slow_link,
        "many": scale.run_many,
        "large": scale.run_large,
        "speed": speed.run,
        "commands": commands.run,
        "stack": stack.run,
        "waiting": waiting.run,
        "updates": updates.run,
        "broker": broker.run,
        "maintenance": maintenance.run,
        "restores": restores.run,
        "backups": lambda machines: backups.run(machines, arguments.backups),
        "lifecycle": lifecycle.run,
        SYSTEMD_SECTION: systemd.run,
        REBOOTS_SECTION: reboots.run,
        UPGRADE_SECTION: lambda machines: upgrade.run(machines, SKEIN, arguments.release),
    }
    if arguments.reuse:
        reset(machines)
    elif REBOOTS_SECTION in arguments.sections:
        installation.run(machines, SKEIN, arguments.timeout_factor)

    machines.shell(machines.nodes[0], f"skein cluster timeout-factor {arguments.timeout_factor}")

    for name in arguments.sections or SECTIONS:
        print(f"=== {name}" + (f", seed {arguments.seed}" if name == "faults" else ""))
        started_at = time.monotonic()
        until("the nodes", machines.require_ready_nodes)

        sections[name](machines)

        delete_workloads(machines)
        print(f"ok  deletion left no files, devices or mounts\n=== {name} passed in {time.monotonic() - started_at:.0f} s")


def run_inside(arguments: argparse.Namespace) -> int:
    machines = Machines(TESTBED, arguments.directory)
    try:
        if FLEET_SECTION in arguments.sections:
            fleet.run(machines, SKEIN, arguments.timeout_factor)
        else:
            run_sections(machines, arguments)
    except (CheckError, UnavailableError) as error:
        print(f"FAIL at {time.strftime('%T')}\n{traceback.format_exc()}")
        evidence.print_all(machines)
        print(f"FAIL (seed {arguments.seed}): {error}")
        return 1

    return 0


@contextlib.contextmanager
def removed_afterwards(directory: Path) -> Iterator[None]:
    """A separate process stops the machines when its input closes, which also happens if this one is killed."""
    # An interrupted `up` needs a moment to end, and `down` is refused until then.
    script = 'read -r _; sleep 1; exec "$0" down --directory "$1" >/dev/null'
    with subprocess.Popen(["sh", "-c", script, TESTBED, directory], stdin=subprocess.PIPE, start_new_session=True):
        yield


def run_outside(arguments: argparse.Namespace) -> int:
    location = ["--directory", str(arguments.directory)]
    environment = {**os.environ, "SKEIN_CACHE": str(CACHE), INSIDE: "1"}

    def testbed(command: str, *words: str, binary: Path = SKEIN) -> int:
        argv = [*DIE_WITH_PARENT, str(TESTBED), command, *location, *words]
        return subprocess.run(argv, env={**environment, "SKEIN_BIN": str(binary)}, check=False).returncode

    is_fleet = FLEET_SECTION in arguments.sections
    commit = upgrade.COMMIT_OF_RELEASE[arguments.release]
    if arguments.upgrades or is_fleet:
        subprocess.run([CHECKOUT / "scripts/released.sh", commit], check=True)
    first_binary = CHECKOUT / ".cache/released" / commit / "skein" if arguments.upgrades else SKEIN

    is_kept = arguments.keep or arguments.reuse
    with contextlib.nullcontext() if is_kept else removed_afterwards(arguments.directory):
        if not arguments.reuse:
            testbed("down")
            bare = ["--bare"] if arguments.sections in BARE_SECTIONS else []
            count = fleet.MACHINE_COUNT if is_fleet else 3
            if testbed("up", "--driver", "qemu", "--system", arguments.system, "--nodes", str(count), *bare, binary=first_binary) != 0:
                return 2
            (arguments.directory / "installed").write_text(binary_version())

        code = testbed("shell", "outside", sys.executable, "-B", "-u", __file__, *sys.argv[1:])

    if is_kept:
        print(f"The cluster is kept. To stop it: {TESTBED} down {' '.join(location)}")
    return code


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return run_inside(arguments) if INSIDE in os.environ else run_outside(arguments)


if __name__ == "__main__":
    sys.exit(main())
