"""The built-in strategies, by name and configuration.

`parse_strategy` refuses invalid configurations before they reach the log (S1) and returns a
`Strategy`, which compaction runs when commands are applied. Each strategy has a revision number.
Its behaviour changes only with a new revision. `summarize` and `webhook` run outside
(`compactors`), so here they only have their configuration checked.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Protocol, TypeVar, get_args
from zlib import crc32

import msgspec

from context_node.contexts.api.errors import InvalidPolicy
from context_node.contexts.compaction.compactors import (
    COMPACTORS,
    Compactor,
    StrategyConfig,
    check_range,
)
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


class BuiltInConfig(Protocol):
    """The configuration of a strategy that runs in the state machine."""

    def strategy(self, field: str) -> Strategy:
        """Raises `InvalidPolicy` for an invalid value. `field` is the config's path."""
        ...


class LastNConfig(StrategyConfig, frozen=True):
    """`limit`: maximum number of messages, without system, pinned and the last user message. Above
    it the oldest turns leave."""

    limit: int | None = None

    def strategy(self, field: str) -> Strategy:
        check_range(self.limit, 1, LIMIT_MAX, f"{field}.limit")
        return Strategy(limit=self.limit)


class SkipPartsConfig(StrategyConfig, frozen=True):
    """`kinds`: prefixes of the part types to leave out; `skip_kinds` is an alias. The newest
    `keep_last` messages stay whole. `limit` as in `last_n`."""

    kinds: list[str] | None = None
    skip_kinds: list[str] | None = None
    keep_last: int = 0
    limit: int | None = None

    def strategy(self, field: str) -> Strategy:
        if (self.kinds is None) == (self.skip_kinds is None):
            raise InvalidPolicy(
                f"{field}.kinds must list the part types to leave out, such as ['reasoning'];"
                " skip_kinds is an alias, so give only one of them.",
                field=f"{field}.kinds",
            )
        kinds = self.kinds if self.kinds is not None else self.skip_kinds or []
        if not kinds:
            raise InvalidPolicy(
                f"{field}.kinds must name at least one part type.", field=f"{field}.kinds"
            )
        _check_names(kinds, "kinds", field)
        check_range(self.limit, 1, LIMIT_MAX, f"{field}.limit")
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
        return Strategy((SkipParts(tuple(kinds), self.keep_last),), self.limit)


class ClearToolResultsConfig(StrategyConfig, frozen=True):
    """The newest `keep_last` results and the results of `exclude_tools` stay. Nothing is cleared if
    that gains less than `clear_at_least` tokens."""

    keep_last: int = 3
    exclude_tools: list[str] = msgspec.field(default_factory=list)
    clear_at_least: int = 0

    def strategy(self, field: str) -> Strategy:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
        check_range(self.clear_at_least, 0, COUNT_MAX, f"{field}.clear_at_least")
        _check_names(self.exclude_tools, "exclude_tools", field)
        tools = frozenset(self.exclude_tools)
        return Strategy(
            (ClearToolResults(self.keep_last, tools, self.clear_at_least),), kept_tools=tools
        )


class ClearMediaConfig(StrategyConfig, frozen=True):
    """The newest `keep_last` parts with media stay."""

    keep_last: int = 3

    def strategy(self, field: str) -> Strategy:
        check_range(self.keep_last, 0, COUNT_MAX, f"{field}.keep_last")
        return Strategy((ClearMedia(self.keep_last),))


class SemanticConfig(StrategyConfig, frozen=True):
    """The oldest turns leave, and their best sentences stay as notes."""

    def strategy(self, field: str) -> Strategy:
        return Strategy(notes=True)


class ManualConfig(StrategyConfig, frozen=True):
    """The client compacts, and the store evicts only above the budget."""

    def strategy(self, field: str) -> Strategy:
        return Strategy(manual=True)


class AgentConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The present task stays, and so do the results of `exclude_tools`."""

    keep_first: int = 0
    exclude_tools: list[str] = []
    identifiers: bool = True
    compress: Compression | None = None

    def strategy(self, field: str) -> Strategy:
        _check_names(self.exclude_tools, "exclude_tools", field)
        tools = frozenset(self.exclude_tools)
        return Strategy((shorten_outputs,), keeps_task=True, kept_tools=tools, identifiers=True)


class Step(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One step of a pipeline."""

    strategy: str
    config: dict[str, Any] = {}


class PipelineConfig(StrategyConfig, frozen=True):
    """`strategies` run in order until the target is met. From 1 to 16, without `pipeline`,
    `agent`, `manual`, and strategies that run outside the state machine."""

    strategies: list[Step]

    def strategy(self, field: str) -> Strategy:
        if not 1 <= len(self.strategies) <= 16:
            raise InvalidPolicy(
                f"{field}.strategies takes 1 to 16 strategies, not {len(self.strategies)}.",
                field=f"{field}.strategies",
            )
        parsed = []
        for position, step in enumerate(self.strategies):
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


_CONFIGS: dict[str, type[BuiltInConfig | Compactor]] = {
    "last_n": LastNConfig,
    "agent": AgentConfig,
    "skip_parts": SkipPartsConfig,
    "clear_tool_results": ClearToolResultsConfig,
    "clear_media": ClearMediaConfig,
    "semantic": SemanticConfig,
    "manual": ManualConfig,
    "pipeline": PipelineConfig,
    **COMPACTORS,
}
STRATEGY_NAMES = tuple(sorted(_CONFIGS))
DEFAULT_STRATEGY = Strategy()
"""`last_n` without a limit, for contexts without a policy."""

_INSTEAD = {
    "plugin": "serve your function over HTTP, and use 'webhook'",
    "worker": "use 'manual', and let your worker compact the windows that have needs_compaction",
}
"""What to write instead of a name that is no strategy."""


def parse_strategy(name: str, config: Mapping[str, Any], field: str = "config") -> Strategy:
    """The strategy with this name and config. Raises `InvalidPolicy` with the path of the invalid
    field and the valid values."""
    if name not in _CONFIGS:
        advice = _INSTEAD.get(name, f"use one of {', '.join(STRATEGY_NAMES)}")
        raise InvalidPolicy(f"There is no strategy {name!r}; {advice}.", field="strategy")
    parsed = _convert(_CONFIGS[name], config, field)
    if isinstance(parsed, Compactor):
        parsed.check(field)
        strategy = Strategy(manual=True, compactor=parsed)
    else:
        strategy = parsed.strategy(field)
    # The conversion has checked the types of these settings.
    strategy = replace(
        strategy,
        identifiers=config.get("identifiers", strategy.identifiers),
        compress=config.get("compress") or strategy.compress,
    )
    keep_first = config.get("keep_first", strategy.keep_first)
    check_range(keep_first, 0, KEEP_FIRST_MAX, f"{field}.keep_first")
    strategy = replace(strategy, keep_first=keep_first)
    if strategy == DEFAULT_STRATEGY:
        return strategy
    # Another prompt or endpoint of a compactor is no reason to pay for all summaries again.
    removing = [name, keep_first if strategy.compactor else dict(config)]
    return replace(strategy, checksum=crc32(msgspec.json.encode(removing, order="sorted")))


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
