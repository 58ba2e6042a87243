"""Reads the files in cases/, and turns a step into a request. CONTRIBUTING.md describes the format."""

import io
import json
import tarfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import cases
from cases import CaseError, expand
from values import Json, assign

from engine.client import Request

METHODS = {"GET", "HEAD", "POST", "PUT", "DELETE", "CREATE", "START", "RUN", "EXEC"}


@dataclass(frozen=True)
class Step:
    method: str
    # For the methods that HTTP does not have, a container's name.
    path: str
    body: Json = None
    changes: dict[str, Json] = field(default_factory=dict)
    filters: Json = None
    files: dict[str, str] | None = None
    # The name of a saved response, whose bytes are the body.
    upload: str | None = None
    keys: str | None = None
    status: int | None = None
    save: str | None = None
    until: dict[str, Json] = field(default_factory=dict)
    compare: list[str] | None = None

    def expects(self, status: Json) -> bool:
        return status == self.status if self.status else status in range(200, 300)

    def compared_paths(self) -> list[str] | None:
        """The wording of an error is compared only on request."""
        return [] if self.compare is None and (self.status or 0) >= 400 else self.compare

    def document(self, variables: dict[str, Json]) -> Json:
        body = expand(self.body, variables)
        for place, value in self.changes.items():
            body = assign(body, place, expand(value, variables))
        return body

    def request(self, variables: dict[str, Json], downloads: dict[str, bytes]) -> Request:
        """Raises LookupError if it uses a value that an earlier response lacks."""
        target = quote(str(expand(self.path, variables)), safe="/?&=%,:")
        if self.filters is not None:
            target += ("&" if "?" in target else "?") + urlencode({"filters": json.dumps(expand(self.filters, variables))})

        document = self.document(variables)
        if self.upload:
            body = downloads[self.upload]
        elif self.files:
            body = _archive(self.files)
        elif document is None:
            body = None
        else:
            body = (document if isinstance(document, str) else json.dumps(document)).encode()
        return Request(self.method, target, body, self.keys.encode() if self.keys else None)


@dataclass(frozen=True)
class Case:
    name: str
    steps: list[Step]


def _archive(files: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text.encode())
            archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


def load(directory: Path) -> list[Case]:
    return [Case(name, [_parse(name, step) for step in steps]) for name, steps in cases.read(directory)]


def _parse(case: str, written: dict[str, Any]) -> Step:
    methods = [key for key in written if key in METHODS]
    if len(methods) != 1:
        raise CaseError(f"{case}: a step needs exactly one of {', '.join(sorted(METHODS))}")

    fields = {"changes" if key == "set" else key: value for key, value in written.items() if key not in METHODS}
    try:
        return Step(methods[0], written[methods[0]], **fields)
    except TypeError as error:
        raise CaseError(f"{case}: {error}") from error
