"""Describes all that a release stores, and finds the changes that would break a later one."""

import importlib
import json
import pkgutil
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any

import apsw
import msgspec
from msgspec import inspect

from context_node.jobs.archive import schema as archive
from context_node.jobs.backup import erasures
from context_node.jobs.backup.format import Manifest, Policies
from context_node.state.messages.dictionary import DICTIONARY
from context_node.state.shard.cluster_state import ClusterState, NodeRecord
from context_node.state.shard.commands import NEWEST
from context_node.storage import migrations
from context_node.storage.databases import tables
from context_node.storage.log import records
from context_node.storage.log.metadata import MemberIdentity

Formats = dict[str, Any]

STORING = (
    "context_node.state",
    "context_node.storage",
    "context_node.jobs.archive",
    "context_node.jobs.backup",
    "context_windows.window",
)
"""Whatever a MessagePack decoder of these packages reads counts as stored."""

WITHOUT_DECODER = (ClusterState, Manifest, MemberIdentity, NodeRecord, Policies, erasures._Index)

ADVICE = "Add a Migration to node/context_node/storage/migrations.py."

RETIRED = "GrowMessage ", "CountCuts "
"""The commands that no supported release proposes. They were never stored outside a Raft log."""


def present_formats() -> Formats:
    """The formats of this checkout, as JSON."""
    shapes: dict[str, list[str]] = {}
    for root in (*WITHOUT_DECODER, *_decoded_types()):
        _named(inspect.type_info(root), shapes)
    return {
        "data_format": migrations.DATA_FORMAT,
        "feature_level": NEWEST,
        "dictionary": sha256(DICTIONARY).hexdigest(),
        "archive": [sha256(each.encode()).hexdigest() for each in archive.MIGRATIONS],
        "log": records.SCHEMA.strip().splitlines(),
        "state": tables.SCHEMA.strip().splitlines(),
        "records": dict(sorted(shapes.items())),
    }


def broken_rules(released: Formats) -> list[str]:
    """Sentences about each change since a release that lacks its migration, or cannot have one."""
    now = present_formats()
    found = [*_changed_tables(released, now), *_changed_records(released, now)]
    if now["archive"][: len(released["archive"])] != released["archive"]:
        found.append("A released migration of the archive has changed. Add a new one instead.")
    if now["dictionary"] != released["dictionary"]:
        found.append("The dictionary has changed, and stored messages need the released one.")
    return found


def _changed_tables(released: Formats, now: Formats) -> Iterator[str]:
    done = released["data_format"] - migrations.FIRST_FORMAT
    for kind, scripts in (("log", migrations.LOG_SCRIPTS), ("state", migrations.STATE_SCRIPTS)):
        old, new = "\n".join(released[kind]), "\n".join(now[kind])
        ups = [each.up for each in scripts[done:]]
        downs = [each.down for each in reversed(scripts[done:])]
        if names := _differing([old, *ups], [new]):
            yield f"No migration gives {names} of the {kind} database this shape. {ADVICE}"
        elif names := _differing([new, *downs], [old]):
            yield f"The `down` scripts do not restore {names} of the {kind} database."


def _changed_records(released: Formats, now: Formats) -> Iterator[str]:
    is_same_format = now["data_format"] == released["data_format"]
    for name, old in released["records"].items():
        if name.startswith(RETIRED):
            continue
        new = now["records"].get(name, [])
        kept, added = new[: len(old)], new[len(old) :]
        names = [[field.partition(":")[0] for field in fields] for fields in (old, kept)]
        if names[0] != names[1] or not all("?" in field or ":" not in field for field in added):
            yield f"{name} may only gain fields, at its end and with defaults."
        elif new != old and is_same_format:
            yield f"The record {name} has changed. {ADVICE}"
    is_same_level = now["feature_level"] == released["feature_level"]
    for name in now["records"].keys() - released["records"].keys():
        if is_same_format and is_same_level:
            yield f"The record {name} is new. {ADVICE} A new command needs a feature level instead."


def _differing(one: Sequence[str], other: Sequence[str]) -> str:
    """The tables, indexes and triggers that differ after two series of scripts."""
    shapes = _objects(one) ^ _objects(other)
    return ", ".join(sorted({name for name, _ in shapes}))


def _objects(scripts: Sequence[str]) -> set[tuple[str, str]]:
    database = apsw.Connection(":memory:")
    for script in scripts:
        database.execute(script)
    rows = database.execute("SELECT name, sql FROM sqlite_schema WHERE sql NOT NULL").fetchall()
    database.close()
    # ALTER TABLE adds quotes and blanks.
    return {(str(name), "".join(str(sql).replace('"', "").split())) for name, sql in rows}


def _decoded_types() -> Iterator[Any]:
    for name in STORING:
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            for value in vars(importlib.import_module(module.name)).values():
                decoder = getattr(value, "__self__", value)
                if isinstance(decoder, msgspec.msgpack.Decoder):
                    yield decoder.type


def _named(kind: Any, shapes: dict[str, list[str]]) -> str:
    """The name of a type. The fields of each record in it are added to `shapes`."""
    if isinstance(kind, inspect.Metadata):
        return _named(kind.type, shapes)
    if isinstance(kind, inspect.LiteralType):
        return "|".join(map(json.dumps, kind.values))
    if not hasattr(kind, "fields") and not isinstance(kind, inspect.EnumType):
        parts = [
            _named(part, shapes)
            for value in msgspec.structs.astuple(kind)
            for part in (value if isinstance(value, tuple) else (value,))
            if isinstance(part, inspect.Type)
        ]
        name = type(kind).__name__.removesuffix("Type")
        return f"{name}[{', '.join(parts)}]" if parts else name
    name = str(kind.cls.__name__)
    if isinstance(kind, inspect.EnumType):
        shapes[name] = [f"{each.name}={each.value}" for each in kind.cls]
        return name
    if not getattr(kind, "array_like", True):
        name += " (map)"
    if getattr(kind, "tag", None) is not None:
        name += f" (tag {kind.tag})"
    # The first field tells two records of one name apart.
    name += "".join(f" {field.encode_name}…" for field in kind.fields[:1])
    if name not in shapes:
        shapes[name] = []
        shapes[name] = [
            f"{field.encode_name}: {_named(field.type, shapes)}{'' if field.required else '?'}"
            for field in kind.fields
        ]
    return str(kind.cls.__name__)
