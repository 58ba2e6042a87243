"""The clients of the three programs. Writes find the leader as an application would; checks ask each member directly."""

import base64
import json
import os
import urllib.request
from contextlib import closing
from typing import Any, NamedTuple, Protocol

import psycopg2  # type: ignore[import-untyped]
import redis  # type: ignore[import-not-found]

from .waiting import eventually, require

TIMEOUT_SECONDS = 2


class Member(NamedTuple):
    name: str
    node: str
    address: str
    is_ready: bool


class Program(Protocol):
    def write(self, number: int) -> None: ...
    def erase(self, number: int) -> None: ...
    def read(self, member: Member) -> set[int]: ...
    def is_leader(self, member: Member) -> bool: ...
    def check_can_fail_over(self, leader: Member, members: list[Member]) -> None: ...
    def hand_over(self, leader: Member, successor: Member, members: list[Member]) -> None: ...


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def fetch(url: str, body: object = None, headers: dict[str, str] | None = None, timeout: int = TIMEOUT_SECONDS) -> bytes:
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data, headers or {}), timeout=timeout) as response:
        return bytes(response.read())


class Patroni:
    def query(self, host: str, statement: str) -> list[Any]:
        limits = {"connect_timeout": TIMEOUT_SECONDS, "keepalives_idle": 1, "keepalives_interval": 1, "tcp_user_timeout": 3000}
        with closing(psycopg2.connect(host=host, user="postgres", **limits)) as connection:
            cursor = connection.cursor()
            cursor.execute(statement)
            values = [row[0] for row in cursor] if cursor.description else []
            connection.commit()

            # An interrupted wait for the standby is only a warning.
            require(not any(notice.startswith("WARNING") for notice in connection.notices), str(connection.notices))
            return values

    def write(self, number: int) -> None:
        self.query("patroni", f"CREATE TABLE IF NOT EXISTS ledger (number bigint); INSERT INTO ledger VALUES ({number})")

    def erase(self, number: int) -> None:
        self.query("patroni", f"DELETE FROM ledger WHERE number = {number}")

    def read(self, member: Member) -> set[int]:
        return set(self.query(member.address, "SELECT number FROM ledger"))

    def is_leader(self, member: Member) -> bool:
        return not self.query(member.address, "SELECT pg_is_in_recovery()")[0]

    def check_can_fail_over(self, leader: Member, members: list[Member]) -> None:
        roles = [member["role"] for member in json.loads(fetch(f"http://{leader.address}:8008/cluster"))["members"]]
        require(roles.count("sync_standby") == len(members) - 1, f"not all standbys are synchronous: {roles}")

    def hand_over(self, leader: Member, successor: Member, members: list[Member]) -> None:
        headers = {"Authorization": "Basic " + encode(f"patroni:{os.environ['PGPASSWORD']}")}
        fetch(f"http://{leader.address}:8008/switchover", {"leader": leader.name, "candidate": successor.name}, headers, timeout=30)


class Redis:
    def connect(self, host: str, port: int = 6379) -> redis.Redis:
        return redis.Redis(host, port, socket_timeout=TIMEOUT_SECONDS, decode_responses=True)

    def master(self) -> redis.Redis:
        return self.connect(*self.connect("redis-sentinel", 26379).sentinel_get_master_addr_by_name("main"))

    def write(self, number: int) -> None:
        # WAIT covers only the writes of its own connection.
        _, replicas = self.master().pipeline(transaction=False).sadd("ledger", number).wait(1, 1000).execute()
        require(replicas >= 1, "no replica confirmed the write")

    def erase(self, number: int) -> None:
        self.master().srem("ledger", number)

    def read(self, member: Member) -> set[int]:
        return {int(number) for number in self.connect(member.address).smembers("ledger")}

    def is_leader(self, member: Member) -> bool:
        return bool(self.connect(member.address).info("replication")["role"] == "master")

    def check_can_fail_over(self, leader: Member, members: list[Member]) -> None:
        run_id = self.connect(leader.address).info("server")["run_id"]
        for member in members:
            sentinel = self.connect(member.address, 26379)
            master = sentinel.sentinel_master("main")
            require(master["runid"] == run_id and master["flags"] == "master", f"{member.name} does not follow {leader.name}")

            for peers in sentinel.sentinel_slaves("main"), sentinel.sentinel_sentinels("main"):
                healthy = [peer for peer in peers if peer["flags"] in ("slave", "sentinel")]
                require(len(healthy) == len(members) - 1, f"the sentinel of {member.name} does not see all its peers")

    def hand_over(self, leader: Member, successor: Member, members: list[Member]) -> None:
        # Sentinel takes no successor, but skips the replicas that it last saw with priority 0.
        for member in members:
            self.set_priority(member, 100 if member == successor else 0)

        try:
            sentinel = self.connect(leader.address, 26379)
            eventually(lambda: require(self.priorities(leader) == [0, 100], "Sentinel has the old priorities"), 30)
            sentinel.execute_command("SENTINEL", "FAILOVER", "main")
            eventually(lambda: require(self.is_leader(successor), f"{successor.name} was not promoted"), 30)
        finally:
            for member in members:
                self.set_priority(member, 100)

    def set_priority(self, member: Member, priority: int) -> None:
        self.connect(member.address).config_set("replica-priority", priority)
        self.connect(member.address).config_rewrite()

    def priorities(self, member: Member) -> list[int]:
        return sorted(replica["slave-priority"] for replica in self.connect(member.address, 26379).sentinel_slaves("main"))


class Etcd:
    def call(self, host: str, method: str, **body: object) -> dict[str, Any]:
        return dict(json.loads(fetch(f"http://{host}:2379/v3/{method}", body)))

    def write(self, number: int) -> None:
        self.call("etcd", "kv/put", key=encode(f"ledger/{number}"), value=encode(str(number)))

    def erase(self, number: int) -> None:
        self.call("etcd", "kv/deleterange", key=encode(f"ledger/{number}"))

    def read(self, member: Member) -> set[int]:
        response = self.call(member.address, "kv/range", key=encode("ledger/"), range_end=encode("ledger0"))
        return {int(base64.b64decode(entry["value"])) for entry in response.get("kvs", [])}

    def member_id(self, member: Member) -> str:
        return str(self.call(member.address, "maintenance/status")["header"]["member_id"])

    def leader_id(self, member: Member) -> str:
        return str(self.call(member.address, "maintenance/status").get("leader"))

    def is_leader(self, member: Member) -> bool:
        return self.leader_id(member) == self.member_id(member)

    def check_can_fail_over(self, leader: Member, members: list[Member]) -> None:
        for member in members:
            require(self.leader_id(member) == self.member_id(leader), f"{member.name} does not follow {leader.name}")

    def hand_over(self, leader: Member, successor: Member, members: list[Member]) -> None:
        self.call(leader.address, "maintenance/transfer-leadership", targetID=self.member_id(successor))


PROGRAMS: dict[str, Program] = {"patroni": Patroni(), "redis": Redis(), "etcd": Etcd()}
