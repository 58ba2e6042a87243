"""Replaces the values that an engine is free to choose with placeholders.

A value is replaced only if it is well formed, and never if the case itself wrote it. The ID of a container or of a saved response
is replaced with its name in the case, so a response that refers to the wrong object differs.
"""

import re

from values import Json, get

ID = r"\b[0-9a-f]{64}\b"
SHORT_ID_DIGITS = 12
# Go's zero time, of the year 1, stays.
TIME = r"2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"
# What is replaced anywhere in a text.
WORDS = [
    (ID, "<id>"),
    (TIME, "<time>"),
    (r"\b(10|172|192)(\.\d+){3}\b", "<address>"),
    (r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b", "<mac>"),
]
# The end of a field's path, the form of its value, and its placeholder.
FIELDS = [
    (r"\.(Pid|Created|time|timeNano)", r"[1-9]\d*", "<number>"),
    (r"\.(Size|NCPU|MemTotal|IPPrefixLen)", r"[1-9]\d*", "<number>"),
    (r"\.(HostPort|PublicPort)", r"[3-6]\d{4}", "<port>"),
    (
        r"\.(Mountpoint|Source|DockerRootDir|SandboxKey|[A-Za-z]+Path|[A-Za-z]+Dir)",
        r"/(srv/docker|var/lib/skein|var/run/docker)\b.*",
        "<path>",
    ),
    (r"\.(Subnet|IPv4Address)", r"[\d.]+/\d+", "<prefix>"),
]


class Normalizer:
    """Normalizes one engine's responses to one case. `saved` grows while the case is played."""

    def __init__(self, case_text: str, saved: dict[str, Json]) -> None:
        self._written = set(re.findall(r"[\w.:/-]+", case_text))
        self._saved = saved
        # An ID keeps its name when a later container takes that name over.
        self._names: dict[str, str] = {}

    def value(self, path: str, value: Json) -> Json:
        if isinstance(value, list):
            return [self.value(path, item) for item in value]
        if isinstance(value, dict):
            return {self._text(key): self.value(f"{path}.{key}", item) for key, item in value.items()}
        if str(value) in self._written:
            return value

        for end, form, placeholder in FIELDS:
            if re.search(f"{end}$", path) and re.fullmatch(form, str(value)):
                return placeholder
        return self._text(value) if isinstance(value, str) else value

    def _text(self, text: str) -> str:
        for name, response in self._saved.items():
            if isinstance(identifier := get(response, "Id"), str) and re.fullmatch(ID, identifier):
                self._names.setdefault(identifier, name)

        for identifier, name in self._names.items():
            text = text.replace(identifier, f"<id of {name}>").replace(identifier[:SHORT_ID_DIGITS], f"<short id of {name}>")
        for form, placeholder in WORDS:
            text = self._replace(form, placeholder, text)
        return text

    def _replace(self, form: str, placeholder: str, text: str) -> str:
        return re.sub(form, lambda word: word[0] if word[0] in self._written else placeholder, text)
