"""Compares the ownership markers in crates/api/schema (`list=`, `keys=` and `map=`) with the reference's OpenAPI documents."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from server import Request, Server

SCHEMAS = Path(__file__).resolve().parents[2] / "crates/api/schema"


def differences(reference: Server) -> Iterator[str]:
    """Types and fields that the reference's version lacks are skipped."""

    def read(path: str) -> dict[str, Any]:
        body = reference.send(Request("GET", path))["body"]
        document = json.loads(body) if isinstance(body, str) else body
        assert isinstance(document, dict)
        return document

    # With --shell, the groups of an earlier run's cases may still be listed.
    paths = [path for path in read("/openapi/v3")["paths"] if "/v" in path and ".test/" not in path]
    documents = [read(f"/openapi/v3/{path}") for path in paths]
    schemas = (document.get("components", {}).get("schemas", {}) for document in documents)
    types = {".".join(name.split(".")[-3:]): schema for some in schemas for name, schema in some.items()}
    current = ""
    for line in (line for file in sorted(SCHEMAS.glob("kubernetes*.schema")) for line in file.read_text().splitlines()):
        if not line.strip() or line.startswith("#"):
            continue
        name, *words = line.split()
        if line.startswith(" "):
            name, theirs = f"{current}.{name}", types.get(current, {}).get("properties", {}).get(name)
        else:
            current, theirs = name, types.get(name)
        ours = sorted(word for word in words if word.startswith(("list=", "keys=", "map=")) and word != "list=atomic")
        if theirs is not None and ours != _markers(theirs):
            yield f"markers/all#1 {name}: {json.dumps(ours)} != {json.dumps(_markers(theirs))}"


def _markers(schema: dict[str, Any]) -> list[str]:
    list_type, keys = schema.get("x-kubernetes-list-type"), schema.get("x-kubernetes-list-map-keys")
    if list_type is None and "merge" in schema.get("x-kubernetes-patch-strategy", ""):
        key = schema.get("x-kubernetes-patch-merge-key")
        list_type, keys = ("map", [key]) if key else ("set", None)
    # Maps are granular anyway.
    map_type = (
        None
        if "additionalProperties" in schema and schema.get("x-kubernetes-map-type") == "granular"
        else schema.get("x-kubernetes-map-type")
    )
    markers = {"keys": ",".join(keys or []), "list": None if list_type == "atomic" else list_type, "map": map_type}
    return [f"{name}={value}" for name, value in markers.items() if value]
