"""Runs kube-apiserver, etcd and kube-controller-manager in network, PID and mount namespaces of their own.

The network has only loopback, because webhooks and proxies make the API server dial addresses that cases supply. The first
process waits for the end of a pipe from this one. However this one ends, the kernel then removes the servers and their tmpfs.
"""

import ctypes
import json
import os
import select
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from server import Kubeconfig, Request, Server

CACHE = Path(__file__).resolve().parents[2] / ".cache"
PROGRAMS = CACHE / "apiserver/bin"
LOGS = CACHE / "parity"
STATE = LOGS / "state"
HOST, PORT = "127.0.0.1", 6443
SERVICE_RANGE = "10.43.0.0/16"
START_TIMEOUT_S = 180

ETCD = "etcd --data-dir=etcd --unsafe-no-fsync"
API_SERVER = f"""kube-apiserver --etcd-servers=http://{HOST}:2379 --bind-address={HOST} --advertise-address={HOST}
    --secure-port={PORT} --tls-cert-file=server.pem --tls-private-key-file=server.key --client-ca-file=admin.pem
    --authorization-mode=RBAC --allow-privileged --service-cluster-ip-range={SERVICE_RANGE}
    --endpoint-reconciler-type=none --enable-aggregator-routing --feature-gates=ImageVolume=true,HostnameOverride=true
    --service-account-issuer=https://kubernetes.default.svc.cluster.local
    --service-account-key-file=server.key --service-account-signing-key-file=server.key"""
CONTROLLERS = """kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false
    --kube-api-qps=500 --kube-api-burst=500 --flex-volume-plugin-dir=flex
    --service-account-private-key-file=server.key --root-ca-file=server.pem"""
# The administrator has the same name and group as skein's.
PREPARE = f"""ip link set lo up && mount -t tmpfs -o mode=700 parity "$0" && cd "$0" &&
    openssl req -x509 -newkey rsa:2048 -nodes -keyout admin.key -out admin.pem -subj /O=system:masters/CN=skein-admin &&
    openssl req -x509 -newkey rsa:2048 -nodes -keyout server.key -out server.pem -subj /CN=reference \
        -addext subjectAltName=IP:{HOST} && echo ready && read -r _"""


class StartError(Exception):
    """The reference did not become ready."""


@contextmanager
def start(admin: Kubeconfig) -> Iterator[int]:
    """Yields the ID of the process that holds the namespaces, for `connect`."""
    if not (PROGRAMS / "kube-apiserver").exists():
        raise StartError(f"kube-apiserver is not in {PROGRAMS}: run scripts/setup.sh parity")
    STATE.mkdir(parents=True, exist_ok=True)
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", PREPARE, str(STATE)]
    with (
        ExitStack() as processes,
        (LOGS / "namespaces.log").open("w") as log,
        subprocess.Popen(unshare, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as holder,
    ):
        if not (holder.stdout and holder.stdout.readline()):
            raise StartError(f"the namespaces could not be set up, which needs root: see {log.name}")
        _write_kubeconfig(_state(holder.pid))
        servers = [processes.enter_context(_spawn(holder.pid, command)) for command in (ETCD, API_SERVER)]
        _wait_until_ready(connect(holder.pid, admin), servers)
        processes.enter_context(_spawn(holder.pid, CONTROLLERS))
        yield holder.pid


def connect(holder: int, admin: Kubeconfig) -> Server:
    # A socket stays in the namespace of the thread that created it.
    inside = ThreadPoolExecutor(1)
    inside.submit(_join_network, holder).result()
    authority, certificate, key = ((_state(holder) / name).read_text() for name in ("server.pem", "admin.pem", "admin.key"))
    config = replace(admin, host=HOST, port=PORT, authority=authority, certificate=certificate, key=key)
    return Server(config, lambda: inside.submit(socket.socket).result())


def _join_network(holder: int) -> None:
    with Path(f"/proc/{holder}/ns/net").open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), "cannot enter the reference's network")


def _state(holder: int) -> Path:
    return Path(f"/proc/{holder}/root{STATE}")


def _write_kubeconfig(state: Path) -> None:
    kubeconfig = {
        "clusters": [{"name": "a", "cluster": {"server": f"https://{HOST}:{PORT}", "certificate-authority": "server.pem"}}],
        "users": [{"name": "a", "user": {"client-certificate": "admin.pem", "client-key": "admin.key"}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "current-context": "a",
    }
    (state / "kubeconfig").write_text(json.dumps(kubeconfig))


def _spawn(holder: int, command: str) -> subprocess.Popen[bytes]:
    program, *flags = command.split()
    nsenter = ["nsenter", f"--target={holder}", "--net", "--mount", f"--pid=/proc/{holder}/ns/pid_for_children"]
    with (LOGS / f"{program}.log").open("w") as log:
        argv = [*nsenter, "env", f"--chdir={STATE}", str(PROGRAMS / program), *flags]
        return subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def _wait_until_ready(server: Server, processes: list[subprocess.Popen[bytes]]) -> None:
    """Probes /readyz, which has no event. Between probes it waits for a server to exit."""
    deadline = time.monotonic() + START_TIMEOUT_S
    with ExitStack() as files:
        exits = [files.enter_context(os.fdopen(os.pidfd_open(process.pid))) for process in processes]
        while time.monotonic() < deadline and not select.select(exits, [], [], 0.25)[0]:
            with suppress(OSError):
                if server.send(Request("GET", "/readyz"))["status"] == 200:
                    return
    raise StartError(f"kube-apiserver did not become ready: see the logs in {LOGS}")
