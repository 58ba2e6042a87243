"""PostgreSQL on a claim, and a client that records which server acknowledged each commit."""

import contextlib
import itertools
import socket
import struct
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

import database_image
from machines import SLOWDOWN, Machines, UnavailableError, address_of, check, require, until
from replicas import create_workload

NAME = "postgres"
NODE_PORT = 30432
SIZE_MIB = 128
PROTOCOL_VERSION = 3 << 16
CONNECT_TIMEOUT = 1
COMMIT_INTERVAL = 0.2
DIAL_INTERVAL = 0.4
# A session without a response for so many seconds is kept, but another one is opened beside it.
STALL_SECONDS = 2
SESSIONS_PER_SERVER = 2


def load_image(machines: Machines) -> None:
    if not machines.shell(machines.nodes[0], f"skein image ls --quiet {database_image.NAME}"):
        machines.shell(machines.nodes[0], "skein image load", database_image.build(), seconds=600)


def deploy(machines: Machines, storage_class: str = "replicated", name: str = NAME, wal_class: str | None = None) -> str:
    """Returns the name of the claim. With `wal_class`, the WAL has a claim of its own."""
    load_image(machines)

    container = {
        "image": database_image.NAME,
        "ports": [{"containerPort": 5432}],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
    }
    classes = {"data": storage_class, "wal": wal_class} if wal_class else {"data": storage_class}
    return create_workload(machines, name, container, SIZE_MIB, NODE_PORT, classes)


class Session:
    """A connection through one node's NodePort."""

    def __init__(self, node: str, timeout: float) -> None:
        self.socket = socket.create_connection((address_of(node), NODE_PORT), CONNECT_TIMEOUT)
        self.socket.settimeout(timeout * SLOWDOWN)
        self.input = self.socket.makefile("rb")
        self.active_at = time.monotonic()

        # A rebooted node answers a probe with a reset. A silent one does not end the session for minutes.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (socket.TCP_KEEPIDLE, 3), (socket.TCP_KEEPINTVL, 3), (socket.TCP_KEEPCNT, 100):
            self.socket.setsockopt(socket.IPPROTO_TCP, option, value)

        self.exchange(b"", struct.pack("!I", PROTOCOL_VERSION) + b"user\0postgres\0database\0postgres\0\0")
        # Identifies one run of the server: its node and its start time.
        self.server = self.query("select current_setting('cluster_name') || ' ' || pg_postmaster_start_time()")[0]

    def query(self, sql: str) -> list[str]:
        """Returns the only column of each row."""
        return self.exchange(b"Q", sql.encode() + b"\0")

    def exchange(self, kind: bytes, body: bytes) -> list[str]:
        self.socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)

        rows: list[str] = []
        while len(header := self.input.read(5)) == 5:
            kind, length = struct.unpack("!cI", header)
            body = self.input.read(length - 4)
            if kind == b"Z":
                self.active_at = time.monotonic()
                return rows
            if kind == b"D":
                rows.append(body[6:].decode())
            if kind == b"E":
                raise UnavailableError(body.replace(b"\0", b" ").decode(errors="replace"))

        raise UnavailableError("the server closed the connection")

    def close(self) -> None:
        """Also wakes a thread that waits for a response."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


@dataclass(frozen=True)
class Commit:
    key: int
    server: str
    sent_at: float
    acknowledged_at: float

    @property
    def node(self) -> str:
        return self.server.split()[0]


class Client:
    """Commits through every node. It never abandons a session during a fault, so a deposed server can still acknowledge."""

    def __init__(self, nodes: list[str]) -> None:
        self.nodes = nodes
        self.commits: list[Commit] = []
        self.first_contact: dict[str, float] = {}
        self.sessions: dict[str, list[Session]] = {node: [] for node in nodes}
        self.last_errors: dict[str, str] = {}
        self.keys = itertools.count()
        self.is_paused = False
        self.stopped = threading.Event()

    def __enter__(self) -> "Client":
        until("PostgreSQL to start", lambda: self.query("create table if not exists commits (key int)"), seconds=600)
        for node in self.nodes:
            threading.Thread(target=self.dial, args=(node,), daemon=True).start()

        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        self.close_sessions(idle_seconds=0)

    def query(self, sql: str) -> list[str]:
        session = Session(self.nodes[0], timeout=60)
        with contextlib.closing(session):
            return session.query(sql)

    def dial(self, node: str) -> None:
        while not self.stopped.wait(DIAL_INTERVAL):
            sessions = list(self.sessions[node])
            if self.is_paused or any(time.monotonic() - session.active_at < STALL_SECONDS for session in sessions):
                continue

            try:
                session = Session(node, timeout=5)
            except (OSError, UnavailableError) as error:
                self.last_errors[node] = str(error)
                continue

            self.first_contact.setdefault(session.server, time.monotonic())
            if sum(other.server == session.server for other in sessions) >= SESSIONS_PER_SERVER:
                self.last_errors[node] = f"{session.server} accepts connections, but commits hang"
                session.close()
                self.stopped.wait(1)
                continue

            self.sessions[node].append(session)
            threading.Thread(target=self.write, args=(node, session), daemon=True).start()

    def write(self, node: str, session: Session) -> None:
        session.socket.settimeout(None)
        try:
            while True:
                key = next(self.keys)
                sent_at = time.monotonic()
                session.query(f"insert into commits values ({key})")
                self.commits.append(Commit(key, session.server, sent_at, time.monotonic()))

                # Of several sessions to one server, the newest is enough.
                newest = [other for other in self.sessions[node] if other.server == session.server][-1]
                if newest is not session and time.monotonic() - newest.active_at < STALL_SECONDS:
                    return
                if self.stopped.wait(COMMIT_INTERVAL):
                    return
        except (OSError, UnavailableError) as error:
            self.last_errors[node] = str(error)
        finally:
            self.sessions[node].remove(session)
            session.close()

    def close_sessions(self, idle_seconds: float) -> None:
        for sessions in self.sessions.values():
            for session in list(sessions):
                if time.monotonic() - session.active_at >= idle_seconds:
                    session.close()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Opens no sessions meanwhile."""
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = False

    def next_commit(self, on_node: str | None = None) -> Commit:
        """Waits for the first commit that is sent from now on."""
        since = time.monotonic()
        start = len(self.commits)

        def attempt() -> Commit:
            commits = [commit for commit in self.commits[start:] if commit.sent_at > since and on_node in (None, commit.node)]
            require(commits, f"the last one was {self.commits[-1:]}; the last errors, by entry node: {self.last_errors}")
            return commits[0]

        return until(f"a commit on {on_node or 'any node'}", attempt, interval=0.1)

    def longest_pause(self, since: float) -> float:
        times = sorted([since, *(commit.acknowledged_at for commit in self.commits if commit.acknowledged_at > since)])
        return max((later - earlier for earlier, later in itertools.pairwise(times)), default=0)

    def check_nothing_lost(self) -> None:
        acknowledged = list(self.commits)
        rows = until("the stored commits", lambda: self.query("select coalesce(string_agg(key::text, ' '), '') from commits"), seconds=90)
        stored = {int(key) for key in rows[0].split()}

        lost = [commit for commit in acknowledged if commit.key not in stored]
        check(not lost, f"{len(lost)} of {len(acknowledged)} acknowledged commits are LOST, from {lost[:1]} to {lost[-1:]}")

    def check_one_writer(self) -> None:
        """An acknowledgement may be delayed in the network, so what counts is when its commit was sent."""
        contacts = sorted(self.first_contact.items(), key=lambda contact: contact[1])
        successors = {server: successor for (server, _), successor in itertools.pairwise(contacts)}

        for commit in list(self.commits):
            if commit.server in successors:
                successor, started_at = successors[commit.server]
                check(commit.sent_at < started_at, f"TWO WRITERS: {commit} was sent after {successor} had answered at {started_at}")
