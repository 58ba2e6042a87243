"""A kopf operator. Each Greeting gets a ConfigMap, and its finalizer leaves a second one behind."""

import ssl
from pathlib import Path

import aiohttp
import kopf

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


async def create(config_map):
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"}
    url = "https://kubernetes.default.svc/api/v1/namespaces/default/configmaps"
    trust = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    async with (
        aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(total=5)) as session,
        session.post(url, json=config_map, ssl=trust) as response,
    ):
        assert response.status in (201, 409), await response.text()


@kopf.on.startup()
def configure(settings, **_):
    # A connection to a node that has lost power is never closed. By default, kopf waits five minutes for a response on it.
    settings.networking.request_timeout = 5
    settings.watching.client_timeout = 10


@kopf.on.create("greetings", backoff=1)
async def created(name, spec, **_):
    config_map = {"metadata": {"name": name}, "data": {"text": spec["text"]}}
    kopf.adopt(config_map)
    await create(config_map)
    return {"configMap": name}


@kopf.on.delete("greetings", backoff=1)
async def deleted(name, **_):
    await create({"metadata": {"name": f"goodbye-{name}"}})
