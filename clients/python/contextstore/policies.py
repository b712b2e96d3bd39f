"""The types of a policy: a strategy with its config. `docs/using/policies.md` explains each.

    policy: Policy = {"strategy": "last_n", "config": {"limit": 60}}
    store.context("chat-42", policy=policy)

A string is one of `SIMPLE_STRATEGIES`, or else the name of a stored policy.

The server checks the values. A wrong one raises `InvalidRequest`.
"""

import sys
from typing import Any, Literal, TypeAlias

if sys.version_info >= (3, 11):
    from typing import NotRequired, Required, TypedDict
else:
    from typing_extensions import NotRequired, Required, TypedDict

SIMPLE_STRATEGIES = ("auto", "agent", "last_n", "semantic", "manual")
"""The strategies that need no config, so that their name alone is a policy."""


class SkipPartsOption(TypedDict, total=False):
    """The settings of `skip_parts`."""

    kinds: Required[list[str]]
    """Prefixes of the types of the parts, such as `reasoning`."""
    keep_last: int
    """Number of newest messages that stay whole; by default 0."""


class ClearMediaOption(TypedDict, total=False):
    """The settings of `clear_media`."""

    keep_last: int
    """Number of newest parts with media that stay; by default 3."""


class ClearToolResultsOption(TypedDict, total=False):
    """The settings of `clear_tool_results`."""

    keep_last: int
    """Number of newest results that stay; by default 3."""
    exclude_tools: list[str]
    """Names of tools whose results stay."""
    clear_at_least: int
    """Nothing is cleared if that gains fewer tokens; by default 0."""


class StrategyConfig(TypedDict, total=False):
    """The settings of all strategies."""

    keep_first: int
    """Number of first messages that stay, without system messages; 0 (the default) to 100."""
    keep_question: bool
    """Whether those are shortened before a long last user message is."""
    identifiers: bool
    """Whether the window keeps a list of the ids, paths and the like in what has left it."""
    compress: Literal["json", "toon"] | None
    """Tool results in the window become minified JSON, or the smaller of that and TOON."""
    skip_parts: SkipPartsOption | None
    """Leaves parts out of old messages before turns leave."""
    clear_media: bool | ClearMediaOption
    """Replaces old images, files, sound and video with a note before turns leave."""
    clear_tool_results: bool | ClearToolResultsOption
    """Replaces old results of tools with a placeholder before turns leave."""


class AutoConfig(StrategyConfig, total=False):
    """The default: keeps the user's words, the present task and the plan, and removes old steps
    whole. `identifiers` is true by default."""

    cache_lifetime_s: int
    """After a longer pause between two messages, the window is compacted early. This is off by
    default; 300 suits a coding agent."""
    exclude_tools: list[str]
    """Names of tools whose results stay, such as one that loads a skill."""


class LastNConfig(StrategyConfig, total=False):
    """Removes the oldest turns."""

    limit: int | None
    """Maximum number of messages, 1 to 1,000,000, without pinned prefix and last question."""


class SemanticConfig(LastNConfig, total=False):
    """Removes the oldest turns, and keeps their best sentences as notes."""


class SkipPartsConfig(StrategyConfig, total=False):
    """Leaves parts out of old messages. Give either `kinds` or its alias."""

    kinds: list[str] | None
    """Prefixes of the types of the parts, such as `reasoning`."""
    skip_kinds: list[str] | None
    """An alias of `kinds`."""
    keep_last: int
    """Number of newest messages that stay whole; by default 0."""
    limit: int | None
    """As in `LastNConfig`."""


class ManualConfig(StrategyConfig, total=False):
    """The app compacts when a window has `needs_compaction`."""


class CompactorConfig(StrategyConfig, total=False):
    """The limits of `summarize` and `webhook`."""

    max_tokens: int
    """Maximum size of the replacement, 16 to 100,000; by default 1,000."""
    timeout_s: float
    """Seconds for one run, 0.1 to 3,600; by default 60."""
    runs_per_hour: int
    """Maximum for one context, 1 to 10,000; by default 30."""


class SummarizeConfig(CompactorConfig, total=False):
    """Lets a model summarise the oldest turns."""

    endpoint: Required[str]
    """The base URL of the model's API, such as `https://api.openai.com/v1`."""
    model: Required[str]
    """The model that writes the summaries."""
    api: Literal["openai", "anthropic"]
    """The protocol of the endpoint; by default `openai`."""
    key: str | None
    """The name of a file in the nodes' `compactor_keys_dir`, never the key itself."""
    prompt: str | None
    """Instructions that replace the built-in ones."""
    parameters: dict[str, Any]
    """More members for the body of the request, such as `temperature`."""


class WebhookConfig(CompactorConfig, total=False):
    """Asks your HTTP endpoint for a replacement."""

    url: Required[str]
    """The URL of the endpoint."""
    key: str | None
    """The name of a file in the nodes' `compactor_keys_dir`, which signs the requests."""


class Recall(TypedDict, total=False):
    """Brings back messages that have left the window, as a block before a user's message."""

    when: Literal["asked", "auto", "always"]
    """By default `auto`. With `asked`, only for an append with `recall=True`."""
    tokens: int
    """Maximum size of a block, 64 to 32,000; by default it follows the budget."""
    ratio: float
    """`auto` recalls if the best match outside the window scores more than so many times as much as
    the best one in it. By default it is 1.5, and 1 from a budget of 8,000 on."""
    scope: str
    """A key of the metadata, such as `user`: open with that user's profile, and recall also from
    the contexts with the same value."""


class _WithRecall(TypedDict, total=False):
    recall: Recall


class LastNPolicy(_WithRecall):
    strategy: Literal["last_n"]
    config: NotRequired[LastNConfig]


class AutoPolicy(_WithRecall):
    strategy: Literal["auto", "agent"]
    config: NotRequired[AutoConfig]


class SemanticPolicy(_WithRecall):
    strategy: Literal["semantic"]
    config: NotRequired[SemanticConfig]


class SkipPartsPolicy(_WithRecall):
    strategy: Literal["skip_parts"]
    config: SkipPartsConfig


class ManualPolicy(_WithRecall):
    strategy: Literal["manual"]
    config: NotRequired[ManualConfig]


class SummarizePolicy(_WithRecall):
    strategy: Literal["summarize"]
    config: SummarizeConfig


class WebhookPolicy(_WithRecall):
    strategy: Literal["webhook"]
    config: WebhookConfig


class PolicyRef(TypedDict):
    """A stored policy, even if it has the name of a strategy."""

    ref: str


Policy: TypeAlias = (
    LastNPolicy
    | AutoPolicy
    | SemanticPolicy
    | SkipPartsPolicy
    | ManualPolicy
    | SummarizePolicy
    | WebhookPolicy
    | PolicyRef
)
"""How a window is compacted."""


def policy_named(name: str) -> dict[str, str]:
    """The policy that a string stands for, as the HTTP API takes it."""
    return {"strategy": name} if name in SIMPLE_STRATEGIES else {"ref": name}
