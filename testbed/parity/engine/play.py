"""Plays one case against one engine, and removes what the case has created."""

import json
import time
from http.client import HTTPException
from pathlib import Path

from cases import CaseError
from values import Json, get

from engine.client import TIMEOUT_S, Engine, Request, Response
from engine.normalize import Normalizer
from engine.steps import Case, Step

IMAGE = "small:1"
DEFAULT_CONTAINER: dict[str, Json] = {"Image": IMAGE, "Cmd": ["sleep", "999"]}
POLL_INTERVAL_S = 0.1


def load_image(archive: Path, skein: Engine, docker: Engine) -> None:
    """dockerd does not read OCI archives, and skein saves in both formats."""
    _require(skein, Request("POST", "/images/load", archive.read_bytes()))
    saved = _require(skein, Request("GET", f"/images/{IMAGE}/get"))
    _require(docker, Request("POST", "/images/load", saved.raw))


def play(case: Case, engine: Engine, *, is_reference: bool) -> list[Json]:
    """Returns a normalized response for each step. The reference must answer as the case expects, or the case tests something else."""
    player = Player(engine)
    normalizer = Normalizer(repr(case), player.variables)
    responses: list[Json] = []
    try:
        for number, step in enumerate(case.steps, 1):
            response = player.perform(step)
            if is_reference and not step.expects(response["status"]):
                raise CaseError(f"{case.name}#{number}: unexpected answer from the reference: {json.dumps(response)[:2000]}")
            responses.append(normalizer.value("", response))
    finally:
        _clean_up(engine)
    return responses


class Player:
    """Performs the steps of one case, and keeps the responses that they save."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._downloads: dict[str, bytes] = {}
        self.variables: dict[str, Json] = {"began": time.time()}

    def perform(self, step: Step) -> dict[str, Json]:
        self.variables["now"] = time.time()
        try:
            response = self._dispatch(step)
        except LookupError as error:
            return {"status": f"not sent: an earlier response lacks {error}"}
        except (OSError, HTTPException, json.JSONDecodeError) as error:
            return {"status": f"failed: {error!r}"}

        if step.save:
            self.variables[step.save] = response.body
            self._downloads[step.save] = response.raw
        return {"status": response.status, "body": response.body}

    def _dispatch(self, step: Step) -> Response:
        if step.method in ("CREATE", "START", "RUN"):
            return self._container(step)
        if step.method == "EXEC":
            return self._exec(step)

        request = step.request(self.variables, self._downloads)
        deadline = time.monotonic() + TIMEOUT_S
        response = self._engine.send(request)
        while any(get(response.body, path) != value for path, value in step.until.items()) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            response = self._engine.send(request)
        return response

    def _container(self, step: Step) -> Response:
        """Creates a container, and takes it as far as the method says. Returns the first failure."""
        path = f"/containers/{step.path}"
        created = self._post(f"/containers/create?name={step.path}", DEFAULT_CONTAINER | _fields(step.document(self.variables)))
        if created.status != 201:
            return created

        self.variables[step.path] = created.body
        if step.method == "CREATE":
            return created

        started = self._post(f"{path}/start")
        if started.status != 204:
            return started
        if step.method == "START":
            return created

        ended = self._post(f"{path}/wait")
        logs = self._engine.send(Request("GET", f"{path}/logs?stdout=1&stderr=1"))
        return Response(logs.status, {"ExitCode": get(ended.body, "StatusCode"), **_output(logs.body)})

    def _exec(self, step: Step) -> Response:
        attached: dict[str, Json] = {"AttachStdout": True, "AttachStderr": True}
        created = self._post(f"/containers/{step.path}/exec", attached | _fields(step.document(self.variables)))
        if created.status != 201:
            return created

        path = f"/exec/{get(created.body, 'Id')}"
        started = self._post(f"{path}/start", {})
        ended = self._engine.send(Request("GET", f"{path}/json"))
        return Response(started.status, {"ExitCode": get(ended.body, "ExitCode"), **_output(started.body)})

    def _post(self, target: str, body: Json = None) -> Response:
        return self._engine.send(Request("POST", target, None if body is None else json.dumps(body).encode()))


def _fields(body: Json) -> dict[str, Json]:
    """A string stands for a shell command."""
    if isinstance(body, str):
        return {"Cmd": ["sh", "-c", body]}

    fields = dict(body) if isinstance(body, dict) else {}
    if "sh" in fields:
        fields["Cmd"] = ["sh", "-c", fields.pop("sh")]
    return fields


def _output(frames: Json) -> dict[str, Json]:
    """The text of each stream. How it is split into frames depends on timing."""
    if isinstance(frames, str):
        return {"terminal": frames}
    return {stream: "".join(str(get(frame, stream) or "") for frame in _items(frames)) for stream in ("stdout", "stderr")}


def _items(value: Json) -> list[Json]:
    return value if isinstance(value, list) else []


def _require(engine: Engine, request: Request) -> Response:
    response = engine.send(request)
    if response.status >= 300:
        raise CaseError(f"{engine.name} refused {request.method} {request.target}: {response.status} {response.body}")
    return response


def _clean_up(engine: Engine) -> None:
    for container in _items(_require(engine, Request("GET", "/containers/json?all=1")).body):
        # One with AutoRemove may be gone already.
        engine.send(Request("DELETE", f"/containers/{get(container, 'Id')}?force=1"))

    for volume in _items(get(_require(engine, Request("GET", "/volumes")).body, "Volumes")):
        _require(engine, Request("DELETE", f"/volumes/{get(volume, 'Name')}?force=1"))
    _require(engine, Request("POST", "/networks/prune"))

    for image in _items(_require(engine, Request("GET", "/images/json")).body):
        for name in _items(get(image, "RepoTags")):
            if name != IMAGE:
                _require(engine, Request("DELETE", f"/images/{name}"))
    _require(engine, Request("POST", "/images/prune"))
