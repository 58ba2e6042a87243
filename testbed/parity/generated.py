"""Generates cases from a valid example of each kind, in examples.yaml, and from crates/api/schema.

A mutation sets or removes one field. Each is sent as a dry run: as a creation, and as a patch of the stored example in one of
the three types. Lists that strategic patches merge also get random patches. Fields that have no effect in skein are left alone.
"""

import hashlib
import json
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import yaml
from cases import Case, Step
from values import Json, assign, get

TOPIC = "generated"
HERE = Path(__file__).parent
SCHEMAS = HERE.parents[1] / "crates/api/schema"
INVALID = "Not/valid/!"
SCALARS: dict[str, list[Json]] = {
    "string": ["", "a", INVALID],
    "bytes": ["", "YQ=="],
    "bool": [False, True],
    "int32": [-1, 0, 1, 100_000],
    "int64": [-1, 0, 1, 100_000],
    "intorstring": [-1, 0, 1, "", "a", "50%", "200%", INVALID],
    "quantity": ["-1", 0, 0.25, "1000m", "1.5Gi", "2048Mi", "0.1Ki", "12e6", "1500000", "100n"],
    "time": ["2020-01-01T01:00:00+01:00"],
    "microtime": ["2020-01-01T01:00:00.500000+01:00"],
}
SAMPLES: dict[str, Json] = {"string": "a", "bool": True, "int32": 1, "int64": 1, "intorstring": 1, "quantity": "1"}
# The other fields of metadata are set by the server, or identify the object.
METADATA = {"labels", "annotations", "finalizers", "ownerReferences"}
LIST_PATCHES = 12

Place = tuple[str | int, ...]


@dataclass(frozen=True)
class Field:
    shape: str
    flags: list[str]
    choices: list[str]

    @property
    def merge_key(self) -> str | None:
        return next((flag.removeprefix("key=") for flag in self.flags if flag.startswith("key=")), None)

    @property
    def is_merged(self) -> bool:
        return any(flag.startswith("patch=merge") for flag in self.flags)


@dataclass(frozen=True)
class Mutation:
    """`fields` describes each element of `place`. A `value` of None removes the field."""

    place: Place
    fields: tuple[Field, ...]
    value: Json

    @property
    def label(self) -> str:
        return f"{_dotted(self.place)}={_compact(self.value)}"

    def applied_to(self, body: Json) -> Json:
        return assign(body, _dotted(self.place), self.value)


def _dotted(place: Place) -> str:
    return ".".join(map(str, place))


def _compact(value: Json) -> str:
    """A step's name has no spaces."""
    return json.dumps(value, separators=(",", ":")).replace(" ", "_").replace('"', "'")


class Schema:
    def __init__(self) -> None:
        choices: dict[str, list[str]] = {}
        for line in (SCHEMAS / "views.schema").read_text().replace("\n+", "").splitlines():
            if line.startswith("enum "):
                values, _, places = line.partition(" :")
                choices |= dict.fromkeys(places.split(), values.split()[2:])
        self.types: dict[str, dict[str, Field]] = {}
        text = "\n".join(file.read_text() for file in sorted(SCHEMAS.glob("*.schema")) if file.name != "views.schema")
        for name, block in re.findall(r"^(\w\S*)\n((?:  .*\n)+)", text, re.MULTILINE):
            rows = [line.split() for line in block.splitlines()]
            self.types[name] = {row[0]: Field(row[1], row[2:], choices.get(f"{name}.{row[0]}", [])) for row in rows}

    def sample(self, shape: str, choices: list[str]) -> Json:
        """A value with only the required fields."""
        if shape.startswith("["):
            return [self.sample(shape[1:-1], choices)]
        if shape in self.types:
            fields = self.types[shape].items()
            return {name: self.sample(field.shape, field.choices) for name, field in fields if "required" in field.flags}
        return choices[0] if choices else SAMPLES.get(shape, {})

    def candidates(self, shape: str, choices: list[str], current: Json) -> list[Json]:
        item = shape[1:-1]
        if shape.startswith("["):
            items = self.candidates(item, choices, None)
            repeated: list[Json] = [[*current, current[0]]] if isinstance(current, list) and current else []
            return [[], [None], *([one] for one in items), *repeated]
        if shape.startswith("{"):
            entries = current if isinstance(current, dict) else {}
            key = next(iter(entries), "a")
            changed: list[Json] = [{**entries, key: one} for one in SCALARS.get(item, [])]
            return [{}, {**entries, INVALID: SAMPLES.get(item, "YQ==")}, *changed]
        if shape in self.types:
            sample = self.sample(shape, choices)
            return [{}, sample] if sample else [{}]
        return [*SCALARS.get(shape, []), *choices]

    def mutations(self, shape: str, value: Json, place: Place = (), above: tuple[Field, ...] = ()) -> Iterator[Mutation]:
        if isinstance(value, list):
            for index, item in enumerate(value):
                yield from self.mutations(shape[1:-1], item, (*place, index), (*above, above[-1]))
        elif isinstance(value, dict):
            for name, field in self.types.get(shape, {}).items():
                is_own = name == "status" or (not place and name in ("apiVersion", "kind"))
                if is_own or {"idle", "barred"} & set(field.flags) or (place == ("metadata",) and name not in METADATA):
                    continue
                current, here, fields = value.get(name), (*place, name), (*above, field)
                others = [] if here == ("metadata",) else [None, *self.candidates(field.shape, field.choices, current)]
                yield from (Mutation(here, fields, other) for other in others if _compact(other) != _compact(current))
                yield from self.mutations(field.shape, current, here, fields)


def json_patch(mutation: Mutation) -> Json:
    pointer = "".join(f"/{part}" for part in mutation.place)
    return [{"op": "remove", "path": pointer} if mutation.value is None else {"op": "add", "path": pointer, "value": mutation.value}]


def merge_patch(mutation: Mutation, body: Json, *, strategic: bool) -> Json:
    """Repeats the whole of a list on the way to the field, unless a strategic patch can name the item."""
    changed, patch = mutation.applied_to(body), mutation.value
    for depth, part in reversed(list(enumerate(mutation.place))):
        key = mutation.fields[depth].merge_key
        if isinstance(part, str):
            patch = {part: patch}
        elif strategic and key and isinstance(patch, dict):
            patch = [{key: get(body, _dotted((*mutation.place[: depth + 1], key))), **patch}]
        else:
            patch = get(changed, _dotted(mutation.place[:depth]))
    return patch


def list_patch(whole: Mutation, body: Json, chance: random.Random) -> Json:
    """A strategic patch that adds, repeats, deletes or orders items of a merged list."""
    items, key, name = get(body, _dotted(whole.place)), whole.fields[-1].merge_key, str(whole.place[-1])
    assert isinstance(items, list)

    def renamed(item: Json, number: int) -> Json:
        old = get(item, key or "")
        new = assign(item, key or "", old + number if isinstance(old, int) else f"{old}{number}")
        return assign(new, "name", f"new{number}") if key not in (None, "name") and isinstance(old, int) else new

    def identity(item: Json) -> Json:
        return {key: get(item, key)} if key else item

    named = [*chance.sample(items, chance.randint(0, len(items))), *(renamed(items[-1], n + 1) for n in range(chance.randint(0, 2)))]
    chance.shuffle(named)
    gone = [item for item in items if item not in named and chance.random() < 0.4]
    directives: dict[str, Json] = {}
    if chance.random() < 0.5:
        order = list(named)
        for item in (item for item in items if item not in named + gone and chance.random() < 0.7):
            order.insert(chance.randint(0, len(order)), item)
        directives[f"$setElementOrder/{name}"] = [identity(item) for item in order]
    if key:
        named += [{key: get(item, key), "$patch": "delete"} for item in gone]
    elif gone:
        directives[f"$deleteFromPrimitiveList/{name}"] = gone
    if key and not directives and chance.random() < 0.2:
        named.append({"$patch": "replace"})
    patch = merge_patch(Mutation(whole.place, whole.fields, named), body, strategic=True)
    # Each list on the way has one item.
    parent = tuple(0 if isinstance(part, int) else part for part in whole.place[:-1])
    for directive, value in directives.items():
        patch = assign(patch, _dotted((*parent, directive)), value)
    return patch


@dataclass(frozen=True)
class Example:
    path: str
    type: str
    body: dict[str, Json]
    # Mutations below these places are left to another example.
    skip: tuple[str, ...] = ()
    patched: bool = True


def _case(name: str, example: Example, schema: Schema, seed: int, percent: int) -> Case:
    def draw(label: str) -> int:
        """Depends only on the label, so that a new field leaves the choice of the others as it is."""
        return int.from_bytes(hashlib.sha256(f"{seed} {name} {label}".encode()).digest()[:8])

    body, own = example.body, f"{example.path}/{get(example.body, 'metadata.name')}"
    parts = [part for part in schema.types[example.type] if part not in ("apiVersion", "kind", "metadata", "status")]
    compare = [*parts, "metadata.labels", "metadata.finalizers", "metadata.ownerReferences", "metadata.generation"]
    mutations = [one for one in schema.mutations(example.type, body) if not _dotted(one.place).startswith(tuple(example.skip))]

    def creation(label: str, sent: Json) -> Step:
        return Step("POST", f"{example.path}?dryRun=All", sent, label=label, compare=compare)

    def patch(label: str, media: str, sent: Json) -> Step:
        return Step("PATCH", f"{own}?dryRun=All", sent, content_type=media, label=f"{media}:{label}", compare=compare)

    def patches(one: Mutation) -> Iterator[Step]:
        media = ("json", "merge", "strategic")[draw(one.label) // 100 % 3]
        key = one.fields[-1].merge_key
        if media == "strategic" and key and isinstance(one.value, list) and any(get(item, key) is None for item in one.value):
            media = "merge"
        yield patch(one.label, media, json_patch(one) if media == "json" else merge_patch(one, body, strategic=media != "merge"))
        if one.value == [] and one.fields[-1].is_merged and get(body, _dotted(one.place)):
            for number in range(LIST_PATCHES):
                sent = list_patch(one, body, random.Random(draw(f"{one.label} {number}")))
                yield patch(f"list:{_compact(sent)}", "strategic", sent)

    def chosen(steps: list[Step]) -> list[Step]:
        return [step for step in steps if draw(str(step.label)) % 100 < percent]

    steps = chosen([creation(f"create:{one.label}", one.applied_to(body)) for one in mutations])
    if not example.patched:
        return Case(f"{TOPIC}/{name}", [Step("POST", f"{example.path}?dryRun=All", body, compare=compare), *steps])
    changes = chosen([step for one in mutations for step in patches(one)])
    stored, removed = Step("POST", example.path, body, compare=compare), Step("DELETE", own, compare=[])
    return Case(f"{TOPIC}/{name}", [*steps, stored, *changes, removed])


def load(seed: int, percent: int) -> list[Case]:
    """Returns a case for each example, with about `percent` of its possible steps."""
    schema, examples = Schema(), yaml.safe_load((HERE / "examples.yaml").read_text())
    return [_case(name, Example(**fields), schema, seed, percent) for name, fields in examples.items() if not name.startswith(".")]
