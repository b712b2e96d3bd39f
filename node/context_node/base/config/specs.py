"""Helpers for declaring settings as the fields of a frozen dataclass.

`setting()` declares a field that users can configure. Its flag, environment variable, validation
and documentation all come from that declaration. `nested()` declares a group of settings. Plain
dataclass fields are internal.
"""

import dataclasses
import types
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

ENV_PREFIX = "CONTEXTSTORE_"


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """The definition of one setting: its name, type, default, valid values and description."""

    name: str
    group: str
    """The heading under which the documentation lists this setting."""
    kind: type
    """The setting's type: bool, int, float, str, Path or tuple (of strings)."""
    optional: bool
    """Whether the value can be None."""
    default: object
    unit: str = ""
    reason: str
    """The setting's help text, shown in `--help` and in the documentation."""
    low: float | None = None
    """The smallest value that the setting accepts. For a string or tuple, this is the minimum
    length."""
    high: float | None = None
    """The largest value that the setting accepts. For a string or tuple, this is the maximum
    length."""
    choices: tuple[str, ...] = ()
    pattern: str = ""
    """A regular expression that a string must match."""
    hint: str = ""
    """Extra advice for the error message that is shown when a value does not match the setting's
    regular expression."""
    secret: bool = False
    """Whether the setting is a secret. A secret is never printed, and has no command-line flag
    because other users could read it in the process list."""
    advanced: bool = True
    """Whether this is an advanced setting, which is hidden from `--help` by default."""

    @property
    def flag(self) -> str:
        """The setting's command-line flag."""
        return "--" + self.name.replace("_", "-")

    @property
    def env(self) -> str:
        """The setting's environment variable."""
        return ENV_PREFIX + self.name.upper()


def setting(default: object, **row: Any) -> Any:
    """Declare a dataclass field as a setting that users can configure.

        port: int = setting(4000, group=SERVER, high=65535, reason="port of the HTTP API")

    The keyword arguments are passed to `Spec`. Two are required: `group` is the heading in the
    documentation, and `reason` is the help text.
    """
    return dataclasses.field(default=default, metadata=row, repr=not row.get("secret"))


def nested[T](table: type[T], prefix: str = "") -> T:
    """Declare a dataclass field that holds a group of settings, defined by the dataclass `table`.
    `prefix` is added to their public names: with "archive_", the field `schema` becomes the setting
    `archive_schema`."""
    return dataclasses.field(default_factory=table, metadata={"table": table, "prefix": prefix})


def specs(table: Any, prefix: str = "") -> Iterator[Spec]:
    """Yield the definition of each setting declared in the dataclass `table`, including those in
    nested dataclasses, in order of declaration."""
    for field in dataclasses.fields(table):
        if "table" in field.metadata:
            yield from specs(field.metadata["table"], field.metadata["prefix"])
        elif field.metadata:
            hint: Any = field.type
            optional = isinstance(hint, types.UnionType)
            hint = typing.get_args(hint)[0] if optional else hint
            yield Spec(
                name=prefix + field.name,
                kind=typing.get_origin(hint) or hint,
                optional=optional,
                default=field.default,
                **field.metadata,
            )


def filled[T](table: type[T], values: Mapping[str, object], prefix: str = "") -> T:
    """Create an instance of the settings dataclass `table`, including its nested dataclasses, from
    a flat mapping of setting names to values. Missing settings keep their defaults."""
    given = {}
    for field in dataclasses.fields(typing.cast(Any, table)):
        if "table" in field.metadata:
            given[field.name] = filled(field.metadata["table"], values, field.metadata["prefix"])
        elif field.metadata and prefix + field.name in values:
            given[field.name] = values[prefix + field.name]
    return table(**given)


def with_field[T](table: T, path: str, value: object) -> T:
    """Return a copy of the settings with one field changed. `path` is dotted, such as
    `cluster.raft_tick_s`."""
    name, _, rest = path.partition(".")
    new = with_field(getattr(table, name), rest, value) if rest else value
    return typing.cast(T, dataclasses.replace(typing.cast(Any, table), **{name: new}))
