"""Reads the settings from flags, environment variables, a TOML file and defaults.

Invariants:
- Precedence: flag, environment variable, TOML file, default.
- Every value is validated, and an error names its source. All errors are reported together.
- An unknown TOML key is an error, because a typo must not silently select the default. An unknown
  environment variable is only a warning, because other programs share the environment.
"""

import functools
import json
import math
import os
import re
import tomllib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import click

from context_node.base.config.settings import SPECS, Settings
from context_node.base.config.specs import ENV_PREFIX, Spec, filled, with_field

KNOWN_ENV = (
    "CONTEXTSTORE_CONFIG",
    "CONTEXTSTORE_URL",
    "CONTEXTSTORE_API_KEY",
    "CONTEXTSTORE_PREFIX",
    "CONTEXTSTORE_CA_CERT",
)
"""The `CONTEXTSTORE_*` environment variables that configure the command-line tool rather than a
node. They are listed here so that they are not reported as misspelled settings."""

BYTE_UNITS = {
    "": 1,
    "B": 1,
    "KB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "KIB": 2**10,
    "MIB": 2**20,
    "GIB": 2**30,
}


class SettingsError(Exception):
    """Raised when one or more settings are invalid. `problems` is a list of error messages, each
    naming the flag, environment variable or TOML key at fault."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


@dataclass(frozen=True, slots=True)
class Loaded:
    """A node's validated settings, together with where each value came from and any warnings."""

    settings: Settings
    origins: Mapping[str, str]
    """Where each user-supplied setting came from, for example `{"port": "--port", "host":
    "CONTEXTSTORE_HOST"}`."""
    warnings: tuple[str, ...]
    """Warnings for the caller to log, for example about an unknown environment variable."""


def load_settings(
    *,
    flags: Mapping[str, object] | None = None,
    env: Mapping[str, str] | None = None,
    config: Path | None = None,
    defaults: Mapping[str, object] | None = None,
) -> Loaded:
    """Read and validate a node's settings. Raises one `SettingsError` that lists all invalid
    values, or all conflicts between settings.

    Each setting comes from the first of these sources that has it:

    1. `flags`: command-line values by setting name, where None means not given.
    2. `env`: the environment variables, by default those of the process.
    3. `config`: a TOML file.
    4. `defaults`: the calling command's own defaults.
    5. The default in `Settings`.
    """
    env = os.environ if env is None else env
    flags = flags or {}
    rows = {row.name: row for row in SPECS}
    problems: list[str] = []
    warnings = [
        f"{name} is not a setting of this version and is ignored" for name in unknown_env(env)
    ]
    from_file = read_toml(config, rows, problems) if config else {}
    values: dict[str, object] = dict(defaults or {})
    origins: dict[str, str] = {}
    for row in rows.values():
        # If a Service is named `contextstore`, Kubernetes sets such variables in every pod.
        if is_service_link := env.get(row.env, "").startswith("tcp://"):
            warnings.append(f"{row.env} looks like a Kubernetes service link and is ignored")
        if flags.get(row.name) is not None:
            raw, origin = flags[row.name], row.flag
        elif row.env in env and not is_service_link:
            raw, origin = env[row.env], row.env
        elif row.name in from_file:
            raw, origin = from_file[row.name], f"{row.name} in {config}"
        else:
            continue
        try:
            values[row.name] = checked(row, raw)
            origins[row.name] = origin
        except ValueError as error:
            problems.append(f"{origin}: {error}")
    if not problems:
        settings = filled(Settings, values)
        # Only tests pass constants, such as `cluster.raft_tick_s=0.05`. They override fields that
        # users cannot configure, and their ranges are not checked.
        for constant in cast(tuple[str, ...], flags.get("constants", ())):
            path, _, text = constant.partition("=")
            settings = with_field(settings, path, json.loads(text))
        problems = [f"{origins.get(name, name)}: {text}" for name, text in settings.problems()]
        if not problems:
            return Loaded(settings, origins, tuple(warnings))
    raise SettingsError(problems)


def unknown_env(env: Mapping[str, str]) -> list[str]:
    """Return the environment variables that begin with CONTEXTSTORE_ but have no meaning. They are
    probably typos."""
    known = {row.env for row in SPECS} | set(KNOWN_ENV)
    # For a Service named `contextstore`, Kubernetes also sets CONTEXTSTORE_SERVICE_… and
    # CONTEXTSTORE_PORT_4000_TCP…. These are not typos, nor are the options of a gateway.
    link = re.compile(ENV_PREFIX + r"(GATEWAY_|SERVICE_|PORT_\d+_(TCP|UDP))")
    return sorted(
        name
        for name in env
        if name.startswith(ENV_PREFIX) and name not in known and not link.match(name)
    )


def read_toml(config: Path, rows: Mapping[str, Spec], problems: list[str]) -> dict[str, object]:
    """Read a TOML config file and return its unvalidated values. `rows` maps the known setting
    names to their definitions. Errors, such as an unknown name, are appended to `problems` rather
    than raised."""
    try:
        parsed = tomllib.loads(config.read_text(encoding="utf-8"))
    except OSError as error:
        problems.append(f"--config: {config} cannot be read: {error.strerror}")
        return {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        problems.append(f"--config: {config} is not valid TOML: {error}")
        return {}
    problems.extend(f"{key} in {config}: unknown setting" for key in parsed if key not in rows)
    return parsed


def checked(row: Spec, raw: object) -> object:
    """Parse and validate a user-supplied value for the setting that `row` defines. Returns the
    value converted to the setting's type, or raises `ValueError`."""
    shown = "the value" if row.secret else repr(raw)
    try:
        value = parsed(row, raw)
    except ValueError as error:
        raise ValueError(f"{shown} {error}") from None
    if row.choices and value not in row.choices:
        raise ValueError(f"{shown} must be one of {', '.join(row.choices)}")
    if row.pattern and isinstance(value, str) and not re.fullmatch(row.pattern, value):
        raise ValueError(f"{shown} must match {row.pattern}{row.hint and '. '}{row.hint}")
    if not in_range(row, value):
        raise ValueError(
            f"{shown} is outside {range_text(row)}{' ' + row.unit if row.unit else ''}"
        )
    return value


def in_range(row: Spec, value: object) -> bool:
    """Return whether `value` is between the minimum and the maximum of the setting `row`. For a
    string or a tuple, the length is compared."""
    measured = len(value) if isinstance(value, str | tuple) else value
    if isinstance(measured, bool) or not isinstance(measured, int | float):
        return True
    return (row.low is None or measured >= row.low) and (row.high is None or measured <= row.high)


def parsed(row: Spec, raw: object) -> object:
    """Convert a user-supplied value to the type of the setting that `row` defines, without checking
    its range. Raises `ValueError` with a message such as "is not a number"."""
    if row.optional and raw in ("", "none"):
        return None
    if row.kind is bool:
        return parsed_bool(raw)
    if row.kind is int:
        return parsed_int(raw, suffixes=row.unit == "bytes")
    if row.kind is float:
        return parsed_float(raw)
    if row.kind is tuple:
        return parsed_list(raw)
    if not isinstance(raw, str | Path):
        raise ValueError("is not a string")
    if "\0" in str(raw):
        raise ValueError("contains a NUL character")
    return Path(raw).expanduser() if row.kind is Path else str(raw)


def parsed_bool(raw: object) -> bool:
    """Parse a boolean such as `true`, `no` or `1`. Raises `ValueError`."""
    if isinstance(raw, bool):
        return raw
    word = raw.lower() if isinstance(raw, str) else None
    if word in ("true", "yes", "on", "1"):
        return True
    if word in ("false", "no", "off", "0"):
        return False
    raise ValueError("is not true or false")


def parsed_int(raw: object, *, suffixes: bool) -> int:
    """Parse an integer, with a unit such as KiB if `suffixes` allows it. Raises `ValueError`."""
    if isinstance(raw, int) and not isinstance(raw, bool):
        return raw
    match = (
        re.fullmatch(r"(-?[0-9][0-9_]{0,19}) ?([A-Za-z]*)", raw.strip())
        if isinstance(raw, str)
        else None
    )
    if match and (factor := BYTE_UNITS.get(match[2].upper())) and (suffixes or not match[2]):
        return int(match[1]) * factor
    raise ValueError(
        "is not an integer" + (" number of bytes (such as 65536 or 64KiB)" if suffixes else "")
    )


def parsed_float(raw: object) -> float:
    """Parse a finite number. Raises `ValueError`."""
    try:
        value = math.nan if isinstance(raw, bool) else float(cast(Any, raw))
    except TypeError, ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise ValueError("is not a number")
    return value


def parsed_list(raw: object) -> tuple[str, ...]:
    """Parse a TOML list of strings, or words separated by commas or spaces. Raises `ValueError`."""
    words = re.split(r"[,\s]+", raw) if isinstance(raw, str) else raw
    if not isinstance(words, list | tuple) or not all(isinstance(word, str) for word in words):
        raise ValueError("is not a list of strings")
    return tuple(word for word in words if word)


def range_text(row: Spec) -> str:
    """Describe a setting's valid values: `1 to 65535`, `at least 1`, or a list of choices."""
    if row.choices:
        return ", ".join(f"`{choice}`" for choice in row.choices)
    what = "length " if row.kind in (str, Path) and row.high is not None else ""
    if row.low is not None and row.high is not None:
        return f"{what}{number_text(row.low, row.unit)} to {number_text(row.high, row.unit)}"
    return f"at least {number_text(row.low, row.unit)}" if row.low is not None else ""


def number_text(number: float, unit: str = "") -> str:
    """Format a number with thousands separators, or a byte size with its unit."""
    if unit == "bytes":
        for name, factor in (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
            if number >= factor and number % factor == 0:
                return f"{int(number // factor):,} {name}"
    if number != int(number):
        return f"{number:.10f}".rstrip("0")
    # A number without a unit, such as a port, is not an amount and has no thousands separator.
    return f"{int(number):,}" if unit else str(int(number))


def value_text(row: Spec, value: object) -> str:
    """Format a setting's value for `--help` and the documentation."""
    if value is None or value == () or value == "":
        return "none"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ", ".join(value)
    return number_text(value, row.unit) if isinstance(value, int | float) else str(value)


def setting_options(
    defaults: Mapping[str, object] | None = None, *, listed: Collection[str] | None = None
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds `--config` and an option for each non-secret setting to a click
    command.

    The command gets two arguments, `flags` and `config`, to pass to `load_settings`.

    Args:
        defaults: Overrides for the default values that `--help` shows.
        listed: The settings that `--help` shows. By default, all but the advanced ones.
    """
    shown = [row for row in SPECS if not row.secret]

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(command)
        def collect(*args: Any, config: str | None, **kwargs: Any) -> Any:
            flags = {row.name: kwargs.pop(row.name) for row in shown}
            flags["constants"] = kwargs.pop("constants")
            return command(*args, flags=flags, config=Path(config) if config else None, **kwargs)

        for_tests = click.option(
            "--constant", "constants", multiple=True, hidden=True, help="Only for tests."
        )
        decorated: Callable[..., Any] = for_tests(collect)
        # click lists the option that was added last first.
        for row in reversed(shown):
            default = (defaults or {}).get(row.name, row.default)
            names = f"{row.flag}/--no-{row.flag[2:]}" if row.kind is bool else row.flag
            text = (
                f"{row.reason} [{row.unit + '; ' if row.unit else ''}default:"
                f" {value_text(row, default)}]"
            )
            extra: dict[str, Any] = {} if row.kind is bool else {"metavar": metavar(row)}
            is_hidden = row.advanced if listed is None else row.name not in listed
            # The default is None, so that an omitted flag does not override the environment or the
            # file.
            decorated = click.option(
                names, row.name, default=None, help=text, hidden=is_hidden, **extra
            )(decorated)
        return click.option(
            "--config",
            default=None,
            metavar="FILE",
            envvar=ENV_PREFIX + "CONFIG",
            help="TOML file with settings.",
        )(decorated)

    return decorate


def metavar(row: Spec) -> str:
    """Return the placeholder for an option's value in `--help`, such as `SIZE`."""
    if row.choices:
        return f"[{'|'.join(row.choices)}]"
    if row.unit == "bytes":
        return "SIZE"
    return {int: "N", float: "NUMBER", str: "TEXT", Path: "PATH", tuple: "LIST"}[row.kind]
