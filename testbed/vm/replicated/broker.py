"""The section `broker`: RabbitMQ keeps its confirmed messages when `./data` becomes a volume, and through a power cut."""

import contextlib
import importlib
import itertools
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import broker_image
from commands import COMPOSE, only_claim
from machines import LONG_TIMEOUT, SLOWDOWN, Machines, UnavailableError, address_of, check, require, until
from replicas import check_identical, until_healthy
from stack import runs_of

FILE = Path(__file__).parent / "broker-project/compose.yaml"
FOLDER = "/srv/broker"
QUEUE = "orders"
PERSISTENT = 2
PUBLISH_INTERVAL = 0.1
MESSAGES_PER_PHASE = 50
LIST_DIRECTORY = f"cd {FOLDER}/data; find . -printf '%p %U %m %s %T@\\n' | sort"


class Client:
    """Publishes numbered messages through one node, and records those that the broker has confirmed."""

    def __init__(self, node: str) -> None:
        sys.path.append(str(broker_image.PACKAGES / "usr/lib/python3/dist-packages"))
        self.pika = importlib.import_module("pika")
        self.node = node
        self.numbers = itertools.count()
        self.confirmed: list[int] = []
        self.last_error = ""

    @contextlib.contextmanager
    def channel(self) -> Iterator[Any]:
        parameters = self.pika.ConnectionParameters(address_of(self.node), heartbeat=int(30 * SLOWDOWN), stack_timeout=60 * SLOWDOWN)
        try:
            with self.pika.BlockingConnection(parameters) as connection:
                channel = connection.channel()
                channel.queue_declare(QUEUE, durable=True)
                yield channel
        except (OSError, self.pika.exceptions.AMQPError, self.pika.adapters.utils.connection_workflow.AMQPConnectorException) as error:
            raise UnavailableError(repr(error)) from None

    def publish_until(self, stopped: threading.Event) -> None:
        with self.channel() as channel:
            channel.confirm_delivery()
            while not stopped.wait(PUBLISH_INTERVAL):
                number = next(self.numbers)
                channel.basic_publish("", QUEUE, str(number), self.pika.BasicProperties(delivery_mode=PERSISTENT), mandatory=True)
                self.confirmed.append(number)

    @contextlib.contextmanager
    def publishing(self) -> Iterator[None]:
        stopped = threading.Event()

        def reconnect() -> None:
            while not stopped.wait(1):
                try:
                    self.publish_until(stopped)
                except UnavailableError as error:
                    self.last_error = str(error)

        thread = threading.Thread(target=reconnect, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def await_confirmations(self, when: str) -> None:
        goal = len(self.confirmed) + MESSAGES_PER_PHASE
        until(f"confirmations {when}", lambda: require(len(self.confirmed) >= goal, self.last_error), LONG_TIMEOUT)
        print(f"ok  {len(self.confirmed)} messages are confirmed {when}")

    def stored(self) -> set[int]:
        """Acknowledges nothing, so that a retry finds the same messages."""
        numbers = set()
        with self.channel() as channel:
            while body := channel.basic_get(QUEUE)[2]:
                numbers.add(int(body))

        return numbers


def deploy(machines: Machines, flags: str, summary: str) -> None:
    command = f"cd {FOLDER}; skein stack deploy {flags} --wait --wait-timeout {int(600 * SLOWDOWN)} mq 2>&1"
    output = machines.shell(machines.nodes[0], command, seconds=LONG_TIMEOUT)
    check(f"Services that survive the loss of a node: {summary}." in output, f"the deploy printed:\n{output}")


def run(machines: Machines) -> None:
    home = machines.nodes[0]
    machines.shell(home, "skein image load", broker_image.build(), seconds=LONG_TIMEOUT)
    machines.install(home, COMPOSE)
    machines.shell(home, f"rm -rf {FOLDER}; mkdir -p {FOLDER}; cat >{FOLDER}/compose.yaml", FILE.read_bytes())

    client = Client(machines.nodes[1])
    with client.publishing():
        deploy(machines, "", "none")
        client.await_confirmations("in the directory")

        deploy(machines, "--replicate-mounts 128M", "rabbitmq")
        directory = machines.shell(home, f"sync; {LIST_DIRECTORY}")
        claim = only_claim(machines)
        until_healthy(machines, claim)
        client.await_confirmations("in the volume")

        (victim,) = runs_of(machines, "rabbitmq").values()
        client.node = next(node for node in machines.nodes if node != victim)
        machines.cut_power(victim)
        cut_at = time.monotonic()
        client.await_confirmations("after the power cut")
        seconds = time.monotonic() - cut_at

    lost = set(client.confirmed) - until("the queue", client.stored)
    check(not lost, f"these confirmed messages were lost: {sorted(lost)}")
    print(f"ok  none of {len(client.confirmed)} confirmed messages was lost; serving again within {seconds:.0f} s")

    machines.heal()
    check_identical(machines, until_healthy(machines, claim))
    check(machines.shell(home, LIST_DIRECTORY) == directory, "the directory has changed since the switch")

    runs = runs_of(machines, "rabbitmq")
    deploy(machines, "", "rabbitmq")
    check(runs_of(machines, "rabbitmq") == runs, "a deploy without the flag has restarted the broker")
    print("ok  the directory is unchanged, and a deploy without the flag keeps the volume")

    machines.skein("stack rm mq")
