"""Generates seeded sequences of writes by several field managers, for the kinds in sequences.yaml."""

import copy
import random
from pathlib import Path
from typing import Any

import yaml
from cases import Case, Step, parse_step
from values import Json

STEPS = 40
APPLIERS, UPDATERS = ["a", "b", "c"], ["a", "u"]
# A write may conflict, or leave the object invalid.
OUTCOMES = [200, 409, 422]
METADATA = [f"metadata.{name}" for name in ("managedFields", "labels", "annotations", "finalizers", "generation")]


def load(file: Path, seeds: range) -> list[Case]:
    subjects = {name: subject for name, subject in yaml.safe_load(file.read_text()).items() if not name.startswith(".")}
    return [_Sequence(f"sequences/{name}-{seed}", subject).case() for name, subject in subjects.items() for seed in seeds]


class _Sequence:
    def __init__(self, name: str, subject: dict[str, Any]) -> None:
        self._name, self._subject, self._random = name, subject, random.Random(name)
        self._identity: dict[str, Json] = {"kind": subject["kind"], "metadata": {"name": "a"}}
        self._compare = [*METADATA, *subject["compare"], "message", "details"]

    def case(self) -> Case:
        steps = [parse_step(self._name, step) for step in self._subject.get("setup", [])]
        body = _combine(self._identity, self._subject.get("base", {}))
        if self._random.random() < 0.5:
            steps.append(Step("POST", f"{self._subject['path']}?fieldManager=base", body, compare=self._compare))
        else:
            steps.append(Step("PATCH", self._path("", "base"), body, content_type="apply", compare=self._compare))
        writes = [self._apply] * 5 + [self._update, self._patch] + [self._scale] * 2 * ("scale" in self._subject)
        while len(steps) < STEPS:
            steps += self._random.choice(writes)("/status" if "status" in self._subject and self._random.random() < 0.3 else "")
        return Case(self._name, [*steps, Step("GET", self._path("", "reader"), compare=self._compare)])

    def _apply(self, subresource: str) -> list[Step]:
        body = _combine(self._identity, self._fragments(subresource, 0.35))
        return [self._write("PATCH", self._applier(subresource), body, "apply")]

    def _patch(self, subresource: str) -> list[Step]:
        return [self._write("PATCH", self._updater(subresource), self._edit(subresource), "merge")]

    def _update(self, subresource: str) -> list[Step]:
        changes = dict(_leaves(self._edit(subresource)))
        if self._subject.get("controlled"):
            changes["metadata.resourceVersion"] = None
        put = Step("PUT", self._updater(subresource), "${read}", changes, status=OUTCOMES, compare=self._compare)
        return [Step("GET", self._path("", "reader"), save="read", compare=[]), put]

    def _scale(self, _: str) -> list[Step]:
        body: dict[str, Json] = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}}
        body["spec"] = {"replicas": self._random.choice(self._subject["scale"])}
        path, content_type = self._random.choice([(self._applier("/scale"), "apply"), (self._updater("/scale"), "merge")])
        write = Step("PATCH", path, body, content_type=content_type, status=OUTCOMES, compare=["message", "details"])
        return [write, Step("GET", self._path("", "reader"), compare=self._compare)]

    def _write(self, method: str, path: str, body: Json, content_type: str) -> Step:
        return Step(method, path, body, content_type=content_type, status=OUTCOMES, compare=self._compare)

    def _path(self, subresource: str, manager: str) -> str:
        return f"{self._subject['path']}/a{subresource}?fieldManager={manager}"

    def _applier(self, subresource: str) -> str:
        return self._path(subresource, self._random.choice(APPLIERS)) + self._random.choice(["", "", "&force=true"])

    def _updater(self, subresource: str) -> str:
        return self._path(subresource, self._random.choice(UPDATERS))

    def _fragments(self, subresource: str, share: float) -> Json:
        groups = [group for group in self._subject["status" if subresource else "fields"] if self._random.random() < share]
        self._random.shuffle(groups)
        combined: Json = {}
        for group in groups:
            combined = _combine(combined, self._random.choice(group))
        return combined

    def _edit(self, subresource: str) -> Json:
        """A merge patch that sets or removes a few fields, and keeps those of the base."""

        def edited(value: Json, base: Json) -> Json:
            if isinstance(value, dict):
                return {key: edited(item, base.get(key) if isinstance(base, dict) else None) for key, item in value.items()}
            return None if base is None and self._random.random() < 0.3 else _combine(base, value)

        return edited(self._fragments(subresource, 0.25), self._subject.get("base"))


def _combine(first: Json, second: Json) -> Json:
    """Merges maps, and list items that have the same name. Other list items are appended."""
    if isinstance(first, dict) and isinstance(second, dict):
        return first | {key: _combine(first.get(key), value) for key, value in second.items()}
    if not (isinstance(first, list) and isinstance(second, list)):
        return copy.deepcopy(second)
    items = list(first)
    for item in second:
        names = [old.get("name") if isinstance(old, dict) else None for old in items]
        if isinstance(item, dict) and "name" in item and item["name"] in names:
            items[names.index(item["name"])] = _combine(items[names.index(item["name"])], item)
        else:
            items.append(item)
    return items


def _leaves(value: Json, path: str = "") -> list[tuple[str, Json]]:
    if not isinstance(value, dict):
        return [(path[1:], value)]
    return [leaf for key, item in value.items() for leaf in _leaves(item, f"{path}.{key}")]
