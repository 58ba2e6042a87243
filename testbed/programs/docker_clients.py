"""Uses Docker's SDK, then leaves a container of testcontainers behind for its reaper."""

import io
import os
import urllib.request

import docker
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HttpWaitStrategy

client = docker.from_env()
assert client.containers.run("small:1", ["echo", "hi"], remove=True) == b"hi\n"
image, _ = client.images.build(fileobj=io.BytesIO(b"FROM small:1\nENV A=b\n"), tag="sdk:1")
container = client.containers.run(image.id, ["sleep", "999"], detach=True, ports={"80/tcp": None}, labels=["sdk"])
result = container.exec_run(["sh", "-c", "echo $A; echo e >&2; exit 4"], demux=True)
assert result == (4, (b"b\n", b"e\n")), result
assert [one.id for one in client.containers.list(filters={"label": "sdk"})] == [container.id]
assert container.stats(stream=False)["pids_stats"]["current"] == 1
container.remove(force=True)
try:
    client.images.get("none:1")
    raise AssertionError("the image was found")
except docker.errors.ImageNotFound:
    pass

web = DockerContainer("small:1").with_command("httpd -f -p 80 -h /www").with_exposed_ports(80)
web.waiting_for(HttpWaitStrategy(80)).start()
with urllib.request.urlopen(f"http://{web.get_container_host_ip()}:{web.get_exposed_port(80)}") as response:
    assert response.read() == b"hello\n"
print("abandoned", flush=True)
os._exit(0)
