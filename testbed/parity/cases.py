"""Reads the files in cases/, and turns a step into a request. CONTRIBUTING.md describes the format."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import yaml
from server import Request
from values import Json, assign, lookup

METHODS = {"GET", "POST", "PUT", "PATCH", "DELETE", "AWAIT"}
CONTENT_TYPES = {
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "apply": "application/apply-patch+yaml",
}
FIELD_NAMES = {"as": "identity", "set": "changes", "type": "content_type"}
VARIABLE = re.compile(r"\$\{([^}]+)\}")


class CaseError(Exception):
    """A mistake in a case or in a list of differences, rather than in skein."""


@dataclass(frozen=True)
class Step:
    method: str
    path: str
    body: Json = None
    changes: dict[str, Json] = field(default_factory=dict)
    content_type: str = "application/json"
    headers: dict[str, Json] = field(default_factory=dict)
    identity: Json = "admin"
    status: int | list[int] | None = None
    retry: bool = False
    save: str | None = None
    events: int | None = None
    until: dict[str, Json] | str = field(default_factory=dict)
    compare: list[str] | None = None
    # Names a generated step, for which any status is expected.
    label: str | None = None

    def expects(self, status: Json) -> bool:
        if self.label:
            return True
        if isinstance(self.status, list):
            return status in self.status
        return status == self.status if self.status else status in range(200, 300)

    def compared(self, status: Json) -> list[str] | None:
        """A step that allows several outcomes is not about the wording of validation errors."""
        return [] if isinstance(self.status, list) and status == 422 else self.compare

    def request(self, variables: dict[str, Json]) -> Request:
        """Raises LookupError if it uses a value that an earlier response lacks."""
        path = VARIABLE.sub(lambda match: quote(str(lookup(variables, match[1])), safe=""), self.path)
        version = re.match(r"(?:/apis?/)?((?:[^/]+/)?v\d\w*)/", path)
        if version and not path.startswith("/"):
            root = "/apis" if "/" in version[1] else "/api"
            path = f"{root}/{version[1]}/namespaces/{variables['namespace']}/{path[version.end() :]}"
        body = expand(self.body, variables)
        for place, value in self.changes.items():
            body = assign(body, place, expand(value, variables))
        if version and isinstance(body, dict) and "kind" in body:
            body = {"apiVersion": version[1], **body}
        headers = [(name, str(expand(value, variables))) for name, value in self.headers.items()]
        credentials, with_certificate = _credentials(expand(self.identity, variables))
        data = None
        if body is not None:
            headers.append(("Content-Type", CONTENT_TYPES.get(self.content_type, self.content_type)))
            data = (body if isinstance(body, str) else json.dumps(body)).encode()
        return Request(self.method, quote(path, safe="/?&=%,:"), headers + credentials, data, with_certificate)


@dataclass(frozen=True)
class Case:
    name: str
    steps: list[Step]


def expand(value: Json, variables: dict[str, Json]) -> Json:
    """Replaces `${path}`. A string that is nothing else takes the type of the value."""
    if isinstance(value, dict):
        return {key: expand(item, variables) for key, item in value.items()}
    if isinstance(value, list):
        return [expand(item, variables) for item in value]
    if not isinstance(value, str):
        return value
    if whole := VARIABLE.fullmatch(value):
        return lookup(variables, whole[1])
    return VARIABLE.sub(lambda match: str(lookup(variables, match[1])), value)


def _credentials(identity: Json) -> tuple[list[tuple[str, str]], bool]:
    """Returns the headers, and whether to present the administrator's certificate."""
    if identity in ("admin", "anonymous"):
        return [], identity == "admin"
    groups = identity.get("groups", []) if isinstance(identity, dict) else None
    if not (isinstance(identity, dict) and isinstance(groups, list) and set(identity) <= {"token", "user", "groups"}):
        raise CaseError(f"`as` must be admin, anonymous or a map of token, user and groups, not {identity}")
    headers = [("Impersonate-Group", str(group)) for group in groups]
    if "user" in identity:
        headers.append(("Impersonate-User", str(identity["user"])))
    if "token" in identity:
        headers.append(("Authorization", f"Bearer {identity['token']}"))
    return headers, "token" not in identity


def read(directory: Path) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Yields the name of each case, and its steps as they are written."""
    for file in sorted(directory.glob("*.yaml")):
        text = file.read_text()
        names = re.findall(r"^([\w-]+):", text, re.MULTILINE)
        if repeated := {name for name in names if names.count(name) > 1}:
            raise CaseError(f"{file.name} repeats {', '.join(repeated)}")
        for key, steps in yaml.safe_load(text).items():
            if not key.startswith("."):
                yield f"{file.stem}/{key}", steps if isinstance(steps, list) else [steps]


def load(directory: Path) -> list[Case]:
    return [Case(name, [parse_step(name, step) for step in steps]) for name, steps in read(directory)]


def parse_step(case: str, written: dict[str, Any]) -> Step:
    methods = [key for key in written if key in METHODS]
    if len(methods) != 1:
        raise CaseError(f"{case}: a step needs exactly one of {', '.join(sorted(METHODS))}")
    fields = {FIELD_NAMES.get(key, key): value for key, value in written.items() if key not in METHODS}
    try:
        return Step(methods[0], written[methods[0]], **fields)
    except TypeError as error:
        raise CaseError(f"{case}: {error}") from error
