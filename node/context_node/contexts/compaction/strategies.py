"""The built-in strategies, by name and configuration.

`parse_strategy` refuses invalid configurations before they reach the log (S1) and returns a
`Strategy`, which compaction runs when commands are applied. Each strategy has a revision number.
Its behaviour changes only with a new revision. `summarize`, `webhook`, `plugin` and `worker` run
outside (`compactors`), so here they only have their configuration checked.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, get_args

import msgspec

from context_node.contexts.api.errors import InvalidPolicy
from context_node.contexts.compaction.compactors import COMPACTORS, StrategyConfig, check_range
from context_node.contexts.compaction.edits import (
    ClearMedia,
    ClearToolResults,
    SkipParts,
    shorten_outputs,
)
from context_node.contexts.compaction.plan import Strategy
from context_node.messages.compression import Compression

T = TypeVar("T")

KEEP_FIRST_MAX = 100
LIMIT_MAX = 1_000_000
COUNT_MAX = 1_000_000_000


class LastNConfig(StrategyConfig, frozen=True):
    """`limit`: maximum number of messages, without system, pinned and the last user message. Above
    it the oldest turns leave."""

    limit: int | None = None


class SkipPartsConfig(StrategyConfig, frozen=True):
    """`kinds`: prefixes of the part types to leave out; `skip_kinds` is an alias. The newest
    `keep_last` messages stay whole. `limit` as in `last_n`."""

    kinds: list[str] | None = None
    skip_kinds: list[str] | None = None
    keep_last: int = 0
    limit: int | None = None


class ClearToolResultsConfig(StrategyConfig, frozen=True):
    """The newest `keep_last` results and the results of `exclude_tools` stay. Nothing is cleared if
    that gains less than `clear_at_least` tokens."""

    keep_last: int = 3
    exclude_tools: list[str] = msgspec.field(default_factory=list)
    clear_at_least: int = 0


class ClearMediaConfig(StrategyConfig, frozen=True):
    """The newest `keep_last` parts with media stay."""

    keep_last: int = 3


class SemanticConfig(StrategyConfig, frozen=True):
    """The oldest turns leave, and their best sentences stay as notes."""


class ManualConfig(StrategyConfig, frozen=True):
    """The client compacts, and the store evicts only above the budget."""


class AgentConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The present task stays, and so do the results of `exclude_tools`."""

    keep_first: int = 0
    exclude_tools: list[str] = []
    identifiers: bool = True
    compress: Compression | None = None


class Step(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One step of a pipeline."""

    strategy: str
    config: dict[str, Any] = {}


class PipelineConfig(StrategyConfig, frozen=True):
    """`strategies` run in order until the target is met. From 1 to 16, without `pipeline`,
    `agent`, `manual`, and strategies that run outside the state machine."""

    strategies: list[Step]


def parse_strategy(name: str, config: Mapping[str, Any], field: str = "config") -> Strategy:
    """The strategy with this name and config. Raises `InvalidPolicy` with the path of the invalid
    field and the valid values."""
    parse = _PARSERS.get(name)
    if parse is None:
        names = ", ".join(STRATEGY_NAMES)
        raise InvalidPolicy(f"There is no strategy {name!r}; use one of {names}.", field="strategy")
    strategy = parse(config, field)
    # Each parser has checked the types of these settings.
    strategy = replace(
        strategy,
        identifiers=config.get("identifiers", strategy.identifiers),
        compress=config.get("compress") or strategy.compress,
    )
    keep_first = config.get("keep_first", strategy.keep_first)
    check_range(keep_first, 0, KEEP_FIRST_MAX, f"{field}.keep_first")
    return replace(strategy, keep_first=keep_first)


def _convert(kind: type[T], config: Mapping[str, Any], field: str) -> T:
    try:
        return msgspec.convert(config, kind)
    except msgspec.ValidationError as error:
        text = str(error)
        where = text.rpartition("`$")[2].rstrip("`") if "`$" in text else ""
        valid = _valid_values(kind, where)
        raise InvalidPolicy(
            f"{field}{where}: {text.split(' - at ')[0]}{valid and f'; valid: {valid}'}.",
            field=field + where,
        ) from None


def _valid_values(kind: type, where: str) -> str:
    """The fields of a configuration, or the values of its field `where` if they are words."""
    fields = {f".{field.name}": field.type for field in msgspec.structs.fields(kind)}
    if not where:
        return ", ".join(name[1:] for name in fields)
    values = [each for arg in get_args(fields.get(where)) for each in get_args(arg) or [arg]]
    return ", ".join(value for value in values if isinstance(value, str))


def _check_names(values: list[str], name: str, field: str) -> None:
    if len(values) > 256 or any(not value or len(value) > 256 for value in values):
        raise InvalidPolicy(
            f"{field}.{name} takes up to 256 non-empty names of at most 256 characters.",
            field=f"{field}.{name}",
        )


def _parse_last_n(config: Mapping[str, Any], field: str) -> Strategy:
    limit = _convert(LastNConfig, config, field).limit
    check_range(limit, 1, LIMIT_MAX, f"{field}.limit")
    return Strategy(limit=limit)


def _parse_skip_parts(config: Mapping[str, Any], field: str) -> Strategy:
    parsed = _convert(SkipPartsConfig, config, field)
    if (parsed.kinds is None) == (parsed.skip_kinds is None):
        raise InvalidPolicy(
            f"{field}.kinds must list the part types to leave out, such as ['reasoning'];"
            " skip_kinds is an alias, so give only one of them.",
            field=f"{field}.kinds",
        )
    kinds = parsed.kinds if parsed.kinds is not None else parsed.skip_kinds or []
    if not kinds:
        raise InvalidPolicy(
            f"{field}.kinds must name at least one part type.", field=f"{field}.kinds"
        )
    _check_names(kinds, "kinds", field)
    check_range(parsed.limit, 1, LIMIT_MAX, f"{field}.limit")
    check_range(parsed.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
    return Strategy((SkipParts(tuple(kinds), parsed.keep_last),), parsed.limit)


def _parse_clear(config: Mapping[str, Any], field: str) -> Strategy:
    parsed = _convert(ClearToolResultsConfig, config, field)
    check_range(parsed.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
    check_range(parsed.clear_at_least, 0, COUNT_MAX, f"{field}.clear_at_least")
    _check_names(parsed.exclude_tools, "exclude_tools", field)
    tools = frozenset(parsed.exclude_tools)
    return Strategy(
        (ClearToolResults(parsed.keep_last, tools, parsed.clear_at_least),), kept_tools=tools
    )


def _parse_clear_media(config: Mapping[str, Any], field: str) -> Strategy:
    keep_last = _convert(ClearMediaConfig, config, field).keep_last
    check_range(keep_last, 0, COUNT_MAX, f"{field}.keep_last")
    return Strategy((ClearMedia(keep_last),))


def _parse_agent(config: Mapping[str, Any], field: str) -> Strategy:
    tools = _convert(AgentConfig, config, field).exclude_tools
    _check_names(tools, "exclude_tools", field)
    return Strategy(
        (shorten_outputs,), keeps_task=True, kept_tools=frozenset(tools), identifiers=True
    )


def _parse_semantic(config: Mapping[str, Any], field: str) -> Strategy:
    _convert(SemanticConfig, config, field)
    return Strategy(notes=True)


def _parse_manual(config: Mapping[str, Any], field: str) -> Strategy:
    _convert(ManualConfig, config, field)
    return Strategy(manual=True)


def _parse_pipeline(config: Mapping[str, Any], field: str) -> Strategy:
    steps = _convert(PipelineConfig, config, field).strategies
    if not 1 <= len(steps) <= 16:
        raise InvalidPolicy(
            f"{field}.strategies takes 1 to 16 strategies, not {len(steps)}.",
            field=f"{field}.strategies",
        )
    parsed = []
    for position, step in enumerate(steps):
        where = f"{field}.strategies[{position}]"
        if step.strategy in ("pipeline", "agent", "manual", *COMPACTORS):
            raise InvalidPolicy(
                f"{where}: {step.strategy!r} can't be part of a pipeline.",
                field=f"{where}.strategy",
            )
        parsed.append(parse_strategy(step.strategy, step.config, f"{where}.config"))
    limits = [step.limit for step in parsed if step.limit is not None]
    return Strategy(
        tuple(edit for step in parsed for edit in step.edits),
        min(limits, default=None),
        notes=any(step.notes for step in parsed),
        keep_first=max(step.keep_first for step in parsed),
        kept_tools=frozenset(name for step in parsed for name in step.kept_tools),
        identifiers=any(step.identifiers for step in parsed),
        compress=next((step.compress for step in parsed if step.compress), None),
    )


def _parse_outside(name: str, config: Mapping[str, Any], field: str) -> Strategy:
    compactor = _convert(COMPACTORS[name], config, field)
    compactor.check(field)
    return Strategy(manual=True, compactor=compactor)


_PARSERS: dict[str, Callable[[Mapping[str, Any], str], Strategy]] = {
    "last_n": _parse_last_n,
    "agent": _parse_agent,
    "skip_parts": _parse_skip_parts,
    "clear_tool_results": _parse_clear,
    "clear_media": _parse_clear_media,
    "semantic": _parse_semantic,
    "manual": _parse_manual,
    "pipeline": _parse_pipeline,
    **{name: partial(_parse_outside, name) for name in COMPACTORS},
}

STRATEGY_NAMES = tuple(sorted(_PARSERS))
DEFAULT_STRATEGY = Strategy()
"""`last_n` without a limit, for contexts without a policy."""
