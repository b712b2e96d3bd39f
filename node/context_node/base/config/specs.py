"""Helpers for declaring settings as the fields of a frozen dataclass.

`setting()` declares one setting. Its flag, environment variable, validation and documentation are
all derived from that declaration. `nested()` declares a field that holds another such dataclass.
Users cannot configure any other field.
"""

import dataclasses
import types
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

T = TypeVar("T")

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
    """The description in `--help` and in the documentation."""
    low: float | None = None
    """Minimum of a number, or minimum length of a string or tuple."""
    high: float | None = None
    """Maximum of a number, or maximum length of a string or tuple."""
    choices: tuple[str, ...] = ()
    pattern: str = ""
    """A regular expression that a string must match."""
    hint: str = ""
    """Advice to add to the error if a value does not match `pattern`."""
    secret: bool = False
    """Whether the setting is a secret. A secret is never printed, and has no command-line flag
    because other users could read it in the process list."""
    advanced: bool = True
    """Whether `--help` omits the flag."""

    @property
    def flag(self) -> str:
        """The setting's command-line flag."""
        return "--" + self.name.replace("_", "-")

    @property
    def env(self) -> str:
        """The setting's environment variable."""
        return ENV_PREFIX + self.name.upper()


def setting(default: object, **row: Any) -> Any:
    """Declare a field of a settings class. `row` has fields of `Spec`, at least `group` and
    `reason`. The type comes from the field's annotation."""
    return dataclasses.field(default=default, metadata=row, repr=not row.get("secret"))


def nested(table: type[T], prefix: str = "") -> T:
    """Declare a field that holds another settings class. `prefix` is prepended to the names of that
    class's settings."""
    return dataclasses.field(default_factory=table, metadata={"table": table, "prefix": prefix})


def specs(table: Any, prefix: str = "") -> Iterator[Spec]:
    """Yield the settings of a settings class and its nested classes, in order of declaration."""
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


def filled(table: type[T], values: Mapping[str, object], prefix: str = "") -> T:
    """Instantiate a settings class and its nested classes from `values`, which are keyed by setting
    name."""
    given = {}
    for field in dataclasses.fields(typing.cast(Any, table)):
        if "table" in field.metadata:
            given[field.name] = filled(field.metadata["table"], values, field.metadata["prefix"])
        elif field.metadata and prefix + field.name in values:
            given[field.name] = values[prefix + field.name]
    return table(**given)


def with_field(table: T, path: str, value: object) -> T:
    """Return a copy of the settings with one field changed. `path` is dotted, such as
    `cluster.raft_tick_s`."""
    name, _, rest = path.partition(".")
    new = with_field(getattr(table, name), rest, value) if rest else value
    return typing.cast(T, dataclasses.replace(typing.cast(Any, table), **{name: new}))
