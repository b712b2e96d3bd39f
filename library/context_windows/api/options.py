"""The argument types of `fit` and `convert`.

docs/using/policies.md explains the policies. For example:

    policy: Policy = {"strategy": "last_n", "config": {"limit": 60}}
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, Required, TypedDict

from context_windows.api.cache import Cache
from context_windows.models.profiles import ModelProfile, Tokenizer

Instructions = str | Sequence[object]
"""A system prompt: a string, or a list of text blocks such as Anthropic's."""

Tools = Sequence[object] | Mapping[str, object]
"""Tool definitions in the format of any SDK: a list, or the AI SDK's mapping by name."""


class SkipPartsOption(TypedDict, total=False):
    """Settings for dropping certain types of content, such as reasoning, from old messages."""

    kinds: Required[list[str]]
    """The types of message parts to drop, such as `reasoning`. Each entry is matched as a
    prefix."""
    keep_last: int
    """The number of newest messages that keep all their parts; by default 0."""


class ClearMediaOption(TypedDict, total=False):
    """Settings for replacing old media with a note."""

    keep_last: int
    """The number of newest message parts with media that are not cleared; by default 3."""


class ClearToolResultsOption(TypedDict, total=False):
    """Settings for replacing old tool results with a placeholder."""

    keep_last: int
    """The number of newest tool results that are not cleared; by default 3."""
    exclude_tools: list[str]
    """The names of tools whose results are never cleared."""
    clear_at_least: int
    """Nothing is cleared if that would free fewer tokens than this; by default 0."""


class StrategyConfig(TypedDict, total=False):
    """The options that every compaction strategy accepts."""

    keep_first: int
    """The number of messages at the start of the conversation that are never evicted, not counting
    system messages; 0 to 100."""
    keep_question: bool
    """Whether the `keep_first` messages are truncated to make room for a long last user message. By
    default, that user message is truncated first."""
    identifiers: bool
    """Whether the window includes a list of the ids, paths and similar values from evicted
    messages."""
    compress: Literal["json", "toon"] | None
    """How to compress JSON in tool results: `json` minifies it, and `toon` picks the smaller of
    minified JSON and TOON (Token-Oriented Object Notation)."""
    skip_parts: SkipPartsOption | None
    """Drops the given types of parts from old messages before whole turns are evicted."""
    clear_media: bool | ClearMediaOption
    """Replaces old images, files, audio and video with a note before whole turns are evicted."""
    clear_tool_results: bool | ClearToolResultsOption
    """Replaces old tool results with a placeholder before whole turns are evicted."""


class AutoConfig(StrategyConfig, total=False):
    """The options of the strategy `auto`, which keeps the user's messages, the current task and the
    plan."""

    cache_lifetime_s: int
    """The lifetime of the provider's prompt cache, in seconds. After a longer pause between two
    messages the cache has expired anyway, so the window is compacted early. This is off by
    default; 300 suits a coding agent. The times come from a field such as `created_at`."""
    exclude_tools: list[str]
    """The names of tools whose results are always kept, such as a tool that loads a skill."""


class LastNConfig(StrategyConfig, total=False):
    """The options of the strategies `last_n` and `semantic`."""

    limit: int | None
    """The maximum number of messages in the window, not counting system messages and the last
    question."""


class SkipPartsConfig(LastNConfig, SkipPartsOption):
    """The options of the strategy `skip_parts`, which drops parts from old messages before it
    evicts turns."""


class AutoPolicy(TypedDict):
    """A policy with the default strategy, `auto`, and its options."""

    strategy: Literal["auto"]
    config: NotRequired[AutoConfig]


class LastNPolicy(TypedDict):
    """A policy that evicts the oldest turns. `semantic` is `auto`, with recall in a store."""

    strategy: Literal["last_n", "semantic"]
    config: NotRequired[LastNConfig]


class SkipPartsPolicy(TypedDict):
    """A policy that drops certain types of parts from old messages before it evicts turns."""

    strategy: Literal["skip_parts"]
    config: SkipPartsConfig


class ManualPolicy(TypedDict):
    """A policy for applications that write their own summaries when `needs_compaction` is true."""

    strategy: Literal["manual"]
    config: NotRequired[StrategyConfig]


PolicyName = Literal["auto", "last_n", "semantic", "manual"]
"""The name of a compaction strategy that can be used without options."""

Policy = PolicyName | AutoPolicy | LastNPolicy | SkipPartsPolicy | ManualPolicy
"""Decides what is evicted when a window is full: either the name of a strategy, or a strategy with
options."""


class ConvertOptions(TypedDict, total=False):
    """The optional arguments that `fit` and `convert` share, for their overloads by format."""

    instructions: Instructions | None
    tools: Tools | None
    model_family: str | None
    model_profile: ModelProfile | None
    cache: Cache


class FitOptions(ConvertOptions, total=False):
    """The optional arguments of `fit` other than `format`. See `fit` for their meaning."""

    budget: int | None
    policy: Policy
    tokenizer: Tokenizer | None
    trigger_ratio: float | None
    target_ratio: float | None
    images_max: int | None
    cache_marks: bool
    warn: bool
