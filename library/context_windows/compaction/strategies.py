"""Parses the name and config of a compaction strategy.

`parse_strategy` rejects an invalid config before it reaches the Raft log (S1), and returns the
`Strategy` that `compact` follows. For `summarize` and `webhook`, only the config is checked here,
because the server makes their calls (see `compactors`).
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, get_args
from zlib import crc32

import msgspec

from context_windows.compaction.compactors import COMPACTORS, Compactor
from context_windows.compaction.edits import (
    ClearMedia,
    ClearToolResults,
    SkipParts,
)
from context_windows.compaction.options import (
    KEEP_FIRST_MAX,
    ClearMediaOption,
    ClearToolResultsOption,
    SkipPartsOption,
    StrategyConfig,
    check_names,
    check_range,
)
from context_windows.compaction.plan import Edit, Strategy
from context_windows.errors import InvalidPolicyError

LIMIT_MAX = 1_000_000

UNSET_LIFETIME_IN_CHECKSUM = 300
"""The former default of `cache_lifetime_s`. Checksums are stored with each chat, and a new one
would make the store rebuild all windows."""


class BuiltInConfig(StrategyConfig, frozen=True):
    """The base class for the configs of the strategies that call no external service."""

    def strategy(self, field: str) -> Strategy:
        """Return the strategy for this config, without the options that all strategies share.

        Raises `InvalidPolicyError` for an invalid value. `field` is the config's path in the
        request, for the error message.
        """
        raise NotImplementedError


class LastNConfig(BuiltInConfig, frozen=True):
    """The config of the strategy `last_n`, which evicts the oldest turns."""

    limit: int | None = None
    """Maximum number of messages, not counting the leading system messages, pinned messages and the
    last user message. Above the limit, the oldest turns are evicted."""

    def strategy(self, field: str) -> Strategy:
        check_range(self.limit, 1, LIMIT_MAX, f"{field}.limit")
        return Strategy(limit=self.limit)


class SkipPartsConfig(BuiltInConfig, frozen=True):
    """The config of the strategy `skip_parts`, which removes parts of certain types from old
    messages.

    `kinds` lists the part types to remove, or prefixes of them, and `skip_kinds` is an alias for
    it. The newest `keep_last` messages are not edited. `limit` is the maximum number of messages,
    as for `last_n`.
    """

    kinds: list[str] | None = None
    skip_kinds: list[str] | None = None
    keep_last: int = 0
    limit: int | None = None

    def strategy(self, field: str) -> Strategy:
        if (self.kinds is None) == (self.skip_kinds is None):
            raise InvalidPolicyError(
                f"{field}.kinds must list the part types to leave out, such as ['reasoning'];"
                " skip_kinds is an alias, so give only one of them.",
                field=f"{field}.kinds",
            )
        kinds = self.kinds if self.kinds is not None else self.skip_kinds or []
        SkipPartsOption(kinds, self.keep_last).check(field)
        check_range(self.limit, 1, LIMIT_MAX, f"{field}.limit")
        return Strategy((SkipParts(tuple(kinds), self.keep_last),), self.limit)


class SemanticConfig(LastNConfig, frozen=True):
    """The config of the strategy `semantic`, which is `auto` with recall."""

    identifiers: bool = True

    def strategy(self, field: str) -> Strategy:
        return replace(LastNConfig.strategy(self, field), is_auto=True, recalls=True)


class ManualConfig(BuiltInConfig, frozen=True):
    """The config of the strategy `manual`, which leaves compaction to the client. Only when the
    window exceeds its budget does the store compact it, as `auto` would."""

    def strategy(self, field: str) -> Strategy:
        return Strategy(manual=True, is_auto=True)


class AutoConfig(BuiltInConfig, frozen=True):
    """The config of the default strategy, `auto`, which evicts old agent steps whole.

    It keeps what a model cannot read again: the user's messages, the current task, the plan, and
    the results of the tools in `exclude_tools`. If `cache_lifetime_s` is set, the window is
    compacted early after a longer pause.
    """

    exclude_tools: list[str] = msgspec.field(default_factory=list)
    identifiers: bool = True
    cache_lifetime_s: int | msgspec.UnsetType = msgspec.UNSET

    def strategy(self, field: str) -> Strategy:
        check_names(self.exclude_tools, f"{field}.exclude_tools")
        lifetime_s = None if self.cache_lifetime_s is msgspec.UNSET else self.cache_lifetime_s
        check_range(lifetime_s, 0, LIMIT_MAX, f"{field}.cache_lifetime_s")
        return Strategy(
            is_auto=True,
            cache_lifetime_ms=None if lifetime_s is None else 1000 * lifetime_s,
            kept_tools=frozenset(self.exclude_tools),
        )


_CONFIGS: dict[str, type[BuiltInConfig | Compactor]] = {
    "auto": AutoConfig,
    "agent": AutoConfig,  # An earlier name of `auto`, which stored policies may have.
    "last_n": LastNConfig,
    "skip_parts": SkipPartsConfig,
    "semantic": SemanticConfig,
    "manual": ManualConfig,
    **COMPACTORS,
}
STRATEGY_NAMES = tuple(sorted(_CONFIGS))
DEFAULT_NAME = "auto"

_INSTEAD = {
    "clear_tool_results": "use 'last_n' with the config {\"clear_tool_results\": true}",
    "clear_media": "use 'last_n' with the config {\"clear_media\": true}",
    "pipeline": "any strategy takes the options skip_parts, clear_media and clear_tool_results",
    "plugin": "serve your function over HTTP, and use 'webhook'",
    "worker": "use 'manual', and let your worker compact the windows that have needs_compaction",
}
"""Maps names that users may mistake for a strategy to the advice that the error message gives."""


def parse_strategy(name: str, config: Mapping[str, Any], field: str = "config") -> Strategy:
    """Validate a strategy's name and config, and return the strategy. Raises `InvalidPolicyError`
    with the path of the invalid field and the valid values."""
    if name not in _CONFIGS:
        advice = _INSTEAD.get(name, f"use one of {', '.join(STRATEGY_NAMES)}")
        raise InvalidPolicyError(f"There is no strategy {name!r}; {advice}.", field="strategy")
    parsed = _convert(_CONFIGS[name], config, field)
    if isinstance(parsed, Compactor):
        parsed.check(field)
        strategy = Strategy(manual=True, is_auto=True, compactor=parsed)
    else:
        strategy = parsed.strategy(field)
    strategy = _with_options(strategy, parsed, field)
    if strategy == Strategy():
        return strategy
    removing = msgspec.structs.asdict(parsed)
    if strategy.compactor:
        # Changing a compactor's prompt or endpoint is no reason to pay for all summaries again.
        removing = {option: removing[option] for option in StrategyConfig.__struct_fields__}
    if strategy.cache_lifetime_ms is None:
        removing["cache_lifetime_s"] = UNSET_LIFETIME_IN_CHECKSUM
    if not isinstance(parsed, AutoConfig) and "identifiers" not in config:
        removing["identifiers"] = False  # The default when the checksums were first stored.
    name = DEFAULT_NAME if isinstance(parsed, AutoConfig) else name
    checksum = crc32(msgspec.json.encode([name, removing], order="sorted"))
    return replace(strategy, checksum=checksum)


def _with_options(strategy: Strategy, config: StrategyConfig, field: str) -> Strategy:
    """Return the strategy with the options that all strategies accept, such as `keep_first` and
    `clear_media`, applied from `config`."""
    # The options' edits run before the strategy's own edits.
    check_range(config.keep_first, 0, KEEP_FIRST_MAX, f"{field}.keep_first")
    edits: list[Edit] = []
    kept_tools = strategy.kept_tools
    if parts := config.skip_parts:
        parts.check(f"{field}.skip_parts")
        edits.append(SkipParts(tuple(parts.kinds), parts.keep_last))
    if media := config.clear_media:
        media = ClearMediaOption() if media is True else media
        media.check(f"{field}.clear_media")
        edits.append(ClearMedia(media.keep_last))
    if results := config.clear_tool_results:
        results = ClearToolResultsOption() if results is True else results
        results.check(f"{field}.clear_tool_results")
        kept_tools |= frozenset(results.exclude_tools)
        edits.append(ClearToolResults(results.keep_last, kept_tools, results.clear_at_least))
    return replace(
        strategy,
        edits=(*edits, *strategy.edits),
        kept_tools=kept_tools,
        keep_first=config.keep_first,
        keeps_question=config.keep_question,
        identifiers=config.identifiers,
        compress=config.compress,
    )


def _convert(
    kind: type[BuiltInConfig | Compactor], config: Mapping[str, Any], field: str
) -> BuiltInConfig | Compactor:
    try:
        return msgspec.convert(config, kind)
    except msgspec.ValidationError as error:
        text = str(error)
        where = text.rpartition("`$")[2].rstrip("`") if "`$" in text else ""
        valid = _valid_values(kind, where)
        advice = f"; valid: {valid}" if valid else ""
        raise InvalidPolicyError(
            f"{field}{where}: {text.split(' - at ')[0]}{advice}.",
            field=field + where,
        ) from None


def _valid_values(kind: type, where: str) -> str:
    """Describe what is valid at the path `where` in a config class, for an error message. Lists the
    fields of an object, or the allowed strings of a field. Returns "" for other types."""
    fields = {f".{field.name}": field.type for field in msgspec.structs.fields(kind)}
    if not where:
        return ", ".join(name[1:] for name in fields)
    values = [each for arg in get_args(fields.get(where)) for each in get_args(arg) or [arg]]
    for value in values:
        if isinstance(value, type) and issubclass(value, msgspec.Struct):
            return f"an object with {_valid_values(value, '')}"
    return ", ".join(value for value in values if isinstance(value, str))


DEFAULT_STRATEGY = parse_strategy(DEFAULT_NAME, {})
"""The compaction strategy that applies if none is configured: `auto` with its default settings."""
