"""Plays one case against one server, in a new Kubernetes namespace."""

import json
import time
from contextlib import closing
from http.client import HTTPException

from cases import Case, CaseError, Step, expand
from server import TIMEOUT_S, Request, Server
from values import Json, get

RETRY_INTERVAL_S = 0.05
# For the times of Events: skein deletes those that are old or in the future.
STARTING_MINUTE = time.strftime("%Y-%m-%dT%H:%M", time.gmtime())
# Controllers fill a new namespace. Cases start after that, so that their lists are stable.
SETUP = [
    Step("POST", "/api/v1/namespaces", {"kind": "Namespace", "metadata": {"name": "${namespace}"}}),
    Step("AWAIT", "v1/serviceaccounts/default"),
    Step("AWAIT", "v1/configmaps/kube-root-ca.crt"),
]


def play(case: Case, server: Server, namespace: str, *, is_reference: bool) -> list[dict[str, Json]]:
    """Returns a response for each step. The reference must answer as the case expects, or the case tests something else."""
    variables: dict[str, Json] = {"namespace": namespace, "minute": STARTING_MINUTE}
    for step in SETUP:
        if not step.expects((response := _perform(step, server, variables))["status"]):
            raise CaseError(f"{case.name}: cannot set up the namespace on {server.config.host}: {response}")
    responses = []
    for number, step in enumerate(case.steps, 1):
        response = _perform(step, server, variables)
        if is_reference and not step.expects(response["status"]):
            raise CaseError(f"{case.name}#{number}: unexpected answer from the reference: {json.dumps(response)[:2000]}")
        if step.save:
            variables[step.save] = response.get("body")
        responses.append(response)
    return responses


def _perform(step: Step, server: Server, variables: dict[str, Json]) -> dict[str, Json]:
    try:
        request, until = step.request(variables), expand(step.until, variables)
    except LookupError as error:
        return {"status": f"not sent: an earlier response lacks {error}"}
    try:
        if step.method == "AWAIT":
            return _await(server, request.target, until)
        deadline = time.monotonic() + TIMEOUT_S
        response = server.send(request, step.events)
        while step.retry and not step.expects(response["status"]) and time.monotonic() < deadline:
            time.sleep(RETRY_INTERVAL_S)
            response = server.send(request, step.events)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        return {"status": f"failed: {error!r}"}
    return response


def _await(server: Server, target: str, until: Json) -> dict[str, Json]:
    """Watches an object until it has the given values or is gone. Only the outcome is compared."""

    def reached(found: Json) -> bool:
        if not isinstance(until, dict):
            return until == "gone" and found is None
        return found is not None and all(get(found, path) == value for path, value in until.items())

    collection, _, name = target.rpartition("/")
    query = f"{collection}?fieldSelector=metadata.name={name}"
    listed = server.send(Request("GET", query))
    if listed["status"] != 200 or reached(get(listed, "body.items.0")):
        return {"status": listed["status"]}
    version = get(listed, "body.metadata.resourceVersion")
    with closing(server.watch(f"{query}&watch=true&resourceVersion={version}&timeoutSeconds={TIMEOUT_S}")) as events:
        for event in events:
            kind = get(event, "type")
            if kind != "ERROR" and reached(None if kind == "DELETED" else get(event, "object")):
                return {"status": 200}
    return {"status": "timed out"}
