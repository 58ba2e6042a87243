"""The start of the section `reboots`: one command turns bare machines into a cluster, over SSH and with sudo."""

import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

from machines import CHECKOUT, LONG_TIMEOUT, SLOWDOWN, Machines, address_of, check, in_parallel, require, until

USER = "deploy"
POOL_ADDRESS = "10.77.0.200"
ADD_USER = f"""useradd --create-home {USER}
    install -D -m 0644 /dev/stdin ~{USER}/.ssh/authorized_keys
    echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}
    cat /etc/ssh/ssh_host_ed25519_key.pub"""


def find_package() -> Path | None:
    return next((CHECKOUT / "target/dist").glob("skein_*.deb"), None)


class Laptop:
    """A user's home directory, outside the cluster."""

    def __init__(self, binary: Path, home: Path) -> None:
        self.binary = binary
        self.home = home

    def skein(self, *arguments: str, exit_code: int = 0) -> str:
        result = subprocess.run(
            [self.binary, *arguments],
            cwd=self.home,
            env={"HOME": str(self.home), "PATH": os.environ["PATH"]},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LONG_TIMEOUT * SLOWDOWN,
            check=False,
        )
        check(result.returncode == exit_code, f"skein {' '.join(arguments)}: exit code {result.returncode}\n{result.stdout}")
        return result.stdout.strip()

    def authorize(self, machines: Machines, nodes: list[str]) -> None:
        key = self.home / "key"
        if not key.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)

        public_key = key.with_suffix(".pub").read_bytes()
        lines = in_parallel(lambda node: f"{address_of(node)} {machines.shell(node, ADD_USER, public_key)}\n", nodes)

        known_hosts = self.home / "known_hosts"
        with known_hosts.open("a") as file:
            file.writelines(lines)

        options = [f"IdentityFile {key}", "IdentitiesOnly yes", f"UserKnownHostsFile {known_hosts}", "StrictHostKeyChecking yes"]
        (self.home / "ssh_config").write_text("\n".join(options) + "\n")


def run(machines: Machines, binary: Path, timeout_factor: int) -> None:
    machines.testbed("start")
    machines.on_all("! command -v skein")

    document = {
        "apiVersion": "skein.dev/v1",
        "kind": "Cluster",
        "machines": [{"name": node, "host": address_of(node), "user": USER} for node in machines.nodes],
        "addressPools": [{"name": "lan", "addresses": [f"{POOL_ADDRESS}/32"]}],
        "settings": {"timeoutFactor": timeout_factor},
    }
    apply = ["cluster", "apply", "-f", "cluster.json", "--ssh-config", "ssh_config", "--package", str(find_package())]

    with tempfile.TemporaryDirectory(dir=machines.directory) as home:
        laptop = Laptop(binary, Path(home))
        laptop.authorize(machines, machines.nodes)
        (laptop.home / "cluster.json").write_text(json.dumps(document))

        started_at = time.monotonic()
        print(laptop.skein(*apply))
        duration = time.monotonic() - started_at

        nodes = laptop.skein("--kubeconfig", ".kube/config", "get", "nodes")
        check(nodes.count(" Ready ") == len(machines.nodes), f"the kubeconfig's cluster has these nodes:\n{nodes}")
        check(any(path.read_text() for path in laptop.home.glob(".kube/*.recovery-key")), "the recovery key was not saved")
        print(f"ok  one command installed {len(machines.nodes)} machines in {duration:.0f} s")

        output = laptop.skein(*apply)
        check(output.endswith("No changes."), f"a second apply printed:\n{output}")
        print("ok  a second apply changes nothing")

    def require_voters() -> None:
        voters = machines.skein("node ls | grep -cE 'voter|leader'")
        require(voters == "3", f"there are {voters}")

    until("three voters", require_voters)
