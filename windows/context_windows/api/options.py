"""The types of the arguments of `fit` and `convert`. docs/using/policies.md explains the policies.

policy: Policy = {"strategy": "last_n", "config": {"limit": 60}}
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, Required, TypedDict

from context_windows.api.cache import Cache
from context_windows.models.profiles import ModelProfile, Tokenizer

Instructions = str | Sequence[object]
"""A system prompt: a text, or a list of text blocks such as Anthropic's."""

Tools = Sequence[object] | Mapping[str, object]
"""Tool definitions in the format of any SDK: a list, or the AI SDK's mapping by name."""


class SkipPartsOption(TypedDict, total=False):
    """Settings for leaving some types of parts out of old messages."""

    kinds: Required[list[str]]
    """The beginnings of the parts' types, such as `reasoning`."""
    keep_last: int
    """The number of newest messages that stay whole; by default 0."""


class ClearMediaOption(TypedDict, total=False):
    """Settings for replacing old media with a note."""

    keep_last: int
    """The number of newest parts with media that stay; by default 3."""


class ClearToolResultsOption(TypedDict, total=False):
    """Settings for replacing old tool results with a placeholder."""

    keep_last: int
    """The number of newest results that stay; by default 3."""
    exclude_tools: list[str]
    """The names of tools whose results always stay."""
    clear_at_least: int
    """Nothing is cleared if that would free fewer tokens than this; by default 0."""


class StrategyConfig(TypedDict, total=False):
    """The options that every strategy takes."""

    keep_first: int
    """The number of first messages that always stay, not counting system messages; 0 to 100."""
    keep_question: bool
    """Whether those first messages are shortened before a long last question is."""
    identifiers: bool
    """Whether the window lists the ids, paths and similar values of messages that have left it."""
    compress: Literal["json", "toon"] | None
    """Rewrites JSON in tool results as minified JSON, or as the smaller of that and TOON."""
    skip_parts: SkipPartsOption | None
    """Leaves parts out of old messages before whole turns are removed."""
    clear_media: bool | ClearMediaOption
    """Replaces old images, files, sound and video with a note before whole turns are removed."""
    clear_tool_results: bool | ClearToolResultsOption
    """Replaces old tool results with a placeholder before whole turns are removed."""


class AutoConfig(StrategyConfig, total=False):
    """The options of `auto`, which keeps the user's words, the current task and the plan."""

    cache_lifetime_s: int
    """After a longer pause between two messages, the provider's cache has expired, so the window is
    compacted early. The default is 300 seconds, and 0 turns this off."""
    exclude_tools: list[str]
    """The names of tools whose results always stay, such as one that loads a skill."""


class LastNConfig(StrategyConfig, total=False):
    """The options of `last_n` and `semantic`, which remove the oldest turns."""

    limit: int | None
    """The maximum number of messages, not counting system messages and the last question."""


class SkipPartsConfig(LastNConfig, SkipPartsOption):
    """The options of `skip_parts`, which first leaves parts out of old messages."""


class AutoPolicy(TypedDict):
    """The default strategy with options. `agent` is another name for it."""

    strategy: Literal["auto", "agent"]
    config: NotRequired[AutoConfig]


class LastNPolicy(TypedDict):
    """A strategy that removes the oldest turns. `semantic` keeps their key sentences as notes."""

    strategy: Literal["last_n", "semantic"]
    config: NotRequired[LastNConfig]


class SkipPartsPolicy(TypedDict):
    """The strategy that leaves parts out of old messages before it removes turns."""

    strategy: Literal["skip_parts"]
    config: SkipPartsConfig


class ManualPolicy(TypedDict):
    """The strategy for apps that write their own summaries when `needs_compaction` is true."""

    strategy: Literal["manual"]
    config: NotRequired[StrategyConfig]


PolicyName = Literal["auto", "agent", "last_n", "semantic", "manual"]
"""A strategy that needs no options."""

Policy = PolicyName | AutoPolicy | LastNPolicy | SkipPartsPolicy | ManualPolicy
"""What leaves a window when it is full: the name of a strategy, or a strategy with options."""


class ConvertOptions(TypedDict, total=False):
    """The optional arguments that `fit` and `convert` share, for their overloads by format."""

    instructions: Instructions | None
    tools: Tools | None
    model_family: str | None
    model_profile: ModelProfile | None
    cache: Cache


class FitOptions(ConvertOptions, total=False):
    """The optional arguments of `fit` other than `format`. Its docstring explains them."""

    budget: int | None
    policy: Policy
    tokenizer: Tokenizer | None
    trigger_ratio: float | None
    target_ratio: float | None
    images_max: int | None
    cache_marks: bool
    warn: bool
