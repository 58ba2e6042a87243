"""Replaces the values that a server is free to choose with placeholders.

A value is replaced only in the field that holds it, only if it is well formed, and never if the case itself wrote it. The
placeholder of a uid, version, name or address names the step that first showed it, so a value that wrongly changes or stays differs.
"""

import re
from ipaddress import IPv4Address, IPv4Network

from reference import SERVICE_RANGE
from values import Json, assign, get

UID = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"
SUFFIX = r"[bcdfghjklmnpqrstvwxz2456789]{5}"
VERSION = "<version of #{step}>"
NODE_PORTS = range(30000, 32768)
# The end of a field's path, the form of its value, and its placeholder.
RULES = [
    (r"(\.uid|[./]controller-uid)", UID, "<uid of #{step}>"),
    (r"\.resourceVersion", r"[1-9]\d*", VERSION),
    (r"\.metadata\.continue", r".+", "<continue>"),
    (r"(Timestamp|Time|\.managedFields\.time)", TIME, "<time>"),
    (r"\.(volumes|volumeMounts)\.name", f"kube-api-access-{SUFFIX}", "kube-api-access-<suffix>"),
    (r"\.status\.token", r"[\w-]+\.[\w-]+\.[\w-]+", "<token>"),
]


class Normalizer:
    """Normalizes one server's responses to one case, in order."""

    def __init__(self, case_text: str) -> None:
        self._written = set(re.findall(r"[\w.:-]+", case_text))
        self._placeholders: dict[tuple[str, str], str] = {}
        self._step = 0

    def response(self, response: dict[str, Json]) -> Json:
        self._step += 1
        return self._value("", response)

    def _value(self, path: str, value: Json) -> Json:
        if isinstance(value, list):
            return [self._value(path, item) for item in value]
        if isinstance(value, dict):
            return self._map(path, value)
        if isinstance(value, str) and path.endswith(".message"):
            # A message may quote a uid, an address or a port of an earlier response.
            seen = {old: new for (kind, old), new in self._placeholders.items() if kind != VERSION}
            return re.sub(rf"{UID}|\b\d+(\.\d+){{3}}\b|\b\d{{5}}\b", lambda word: seen.get(word[0], word[0]), value)
        placeholder = _placeholder(path, value)
        # A case that writes a small number does not mean the version that happens to equal it.
        if placeholder is None or (str(value) in self._written and placeholder != VERSION):
            return value
        return self._remember(placeholder, str(value))

    def _map(self, path: str, value: dict[str, Json]) -> Json:
        fields: Json = value
        # The version of a list is the whole store's, which other cases advance.
        version = get(value, "metadata.resourceVersion")
        if ("items" in value or "rows" in value) and isinstance(version, str) and version.isdigit():
            fields = assign(value, "metadata.resourceVersion", "<version>")
        # Other cases define groups of their own at any moment.
        if value.get("kind") == "APIGroupList" and isinstance(groups := value.get("groups"), list):
            fields = assign(value, "groups", [group for group in groups if not str(get(group, "name")).startswith("parity-")])
        assert isinstance(fields, dict)
        result: Json = {key: self._value(f"{path}.{key}", fields[key]) for key in sorted(fields)}
        prefix, name = value.get("generateName"), value.get("name")
        if isinstance(prefix, str) and isinstance(name, str) and re.fullmatch(re.escape(prefix[:58]) + SUFFIX, name):
            result = assign(result, "name", name[:-5] + self._remember("<suffix of #{step}>", name))
        return self._table(result) if value.get("kind") == "Table" else result

    def _table(self, table: Json) -> Json:
        columns, rows = get(table, "columnDefinitions"), get(table, "rows")
        for row in range(len(rows) if isinstance(rows, list) else 0):
            for column, definition in enumerate(columns if isinstance(columns, list) else []):
                place, title = f"rows.{row}.cells.{column}", str(get(definition, "name")).lower()
                cell = get(table, place)
                if title == "age" and re.fullmatch(r"(\d+[smh])+", str(cell)):
                    table = assign(table, place, "<age>")
                elif title == "created at":
                    table = assign(table, place, self._value(".creationTimestamp", cell))
                elif title == "cluster-ip":
                    table = assign(table, place, self._value(".spec.clusterIP", cell))
        return table

    def _remember(self, placeholder: str, value: str) -> str:
        if (placeholder, value) not in self._placeholders:
            text = placeholder.format(step=self._step)
            # Different values that appear in the same step stay different.
            while "{step}" in placeholder and text in self._placeholders.values():
                text += "'"
            self._placeholders[placeholder, value] = text
        return self._placeholders[placeholder, value]


def _placeholder(path: str, value: Json) -> str | None:
    if isinstance(value, int):
        allocated = path.endswith((".ports.nodePort", ".spec.healthCheckNodePort")) and value in NODE_PORTS
        return "<port of #{step}>" if allocated else None
    if not isinstance(value, str):
        return None
    if path.endswith((".spec.clusterIP", ".spec.clusterIPs")) and re.fullmatch(r"\d+(\.\d+){3}", value):
        return "<address of #{step}>" if IPv4Address(value) in IPv4Network(SERVICE_RANGE) else None
    matching = (name for end, form, name in RULES if re.search(f"{end}$", path) and re.fullmatch(form, value))
    return next(matching, None)
