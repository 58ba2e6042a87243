"""Finds the differences between two responses, and matches them against the lists of known ones.

A difference is a line, `TOPIC/CASE#STEP PATH: SKEIN != REFERENCE`. A list holds such lines, in which `*` stands for any text.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import yaml
from cases import CaseError
from values import Json, get

# Items of lists are paired by the first of these that tells all of them apart, and otherwise by position.
ITEM_KEYS = ["name", "metadata.name", "resource", "subresource", "version", "field", "type"]


def between(ours: Json, theirs: Json, only: list[str] | None) -> list[str]:
    """`only` limits the bodies to some paths. If the status codes differ, nothing else is worth comparing."""
    if get(ours, "status") != get(theirs, "status"):
        paths = ["status"]
    else:
        paths = ["warnings", *(["body"] if only is None else (f"body.{path}" for path in only))]
    return [line for path in paths for line in _compare(path, get(ours, path), get(theirs, path))]


def _compare(path: str, ours: Json, theirs: Json) -> Iterator[str]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        yield from _compare_members(path + ".{}", ours, theirs)
    elif isinstance(ours, list) and isinstance(theirs, list):
        yield from _compare_lists(path, ours, theirs)
    elif _show(ours) != _show(theirs):
        yield f"{path}: {_show(ours)} != {_show(theirs)}"


def _compare_members(template: str, ours: dict[str, Json], theirs: dict[str, Json]) -> Iterator[str]:
    for key in sorted(ours | theirs):
        path = key.join(template.rsplit("{}", 1))
        if key not in ours:
            yield f"{path}: absent != {_show(theirs[key])}"
        elif key not in theirs:
            yield f"{path}: {_show(ours[key])} != absent"
        else:
            yield from _compare(path, ours[key], theirs[key])


def _compare_lists(path: str, ours: list[Json], theirs: list[Json]) -> Iterator[str]:
    for key in ITEM_KEYS:
        left, right = ({str(get(item, key)): item for item in items} for items in (ours, theirs))
        if (len(left), len(right)) == (len(ours), len(theirs)) and "None" not in left | right:
            yield from _compare_members(path + "[{}]", left, right)
            order: list[Json] = [[name for name in left if name in right], [name for name in right if name in left]]
            if order[0] != order[1]:
                yield f"{path} order: {_show(order[0])} != {_show(order[1])}"
            return
    if len(ours) == len(theirs):
        for index, (left_item, right_item) in enumerate(zip(ours, theirs, strict=True)):
            yield from _compare(f"{path}[{index}]", left_item, right_item)
    else:
        yield f"{path}: {_show(ours)} != {_show(theirs)}"


def _show(value: Json) -> str:
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


@dataclass(frozen=True)
class Known:
    """One line of a list."""

    file: str
    reason: str
    pattern: str

    def matches(self, difference: str) -> bool:
        """Each `*` stays within its part of the line, so that one in a path cannot match a value."""
        return all(map(_fits, _parts(self.pattern), _parts(difference)))

    def concerns(self, case: str) -> bool:
        return self.pattern.startswith(f"{case}#")


def _parts(line: str) -> tuple[str, str, str]:
    step, _, rest = line.partition(" ")
    path, _, values = rest.partition(": ")
    return step, path, values


@cache
def _fits(pattern: str, text: str) -> bool:
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text) is not None


def load(file: Path) -> list[Known]:
    known = []
    for entry in yaml.safe_load(file.read_text()) or []:
        if set(entry) != {"reason", "differences"} or not all(entry.values()):
            raise CaseError(f"{file.name}: an entry needs a reason and differences: {entry}")
        known += [Known(file.name, entry["reason"], line) for line in entry["differences"].splitlines()]
    return known
