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
    """Clear results only if that frees at least this many tokens; by default 0."""


class StrategyConfig(TypedDict, total=False):
    """The settings of all strategies."""

    keep_first: int
    """The number of messages at the start of the chat that always stay, not counting system
    messages; 0 (the default) to 100."""
    keep_question: bool
    """Whether the `keep_first` messages are shortened before a long last user message is."""
    identifiers: bool
    """Whether the window keeps a list of the ids, paths and similar values from removed
    messages."""
    compress: Literal["json", "toon"] | None
    """Tool results in the window become minified JSON, or the smaller of that and TOON."""
    skip_parts: SkipPartsOption | None
    """Removes parts of old messages before whole turns are removed."""
    clear_media: bool | ClearMediaOption
    """Replaces old images, files, audio and video with a note before whole turns are removed."""
    clear_tool_results: bool | ClearToolResultsOption
    """Replaces old tool results with a placeholder before whole turns are removed."""


class AutoConfig(StrategyConfig, total=False):
    """The default: keeps the user's words, the present task and the plan, and removes old steps
    whole. `identifiers` is true by default."""

    cache_lifetime_s: int
    """The lifetime of the provider's prompt cache. After a longer pause between two messages, the
    window is compacted early. This is off by default; 300 suits a coding agent."""
    exclude_tools: list[str]
    """Names of tools whose results stay, such as one that loads a skill."""


class LastNConfig(StrategyConfig, total=False):
    """Removes the oldest turns."""

    limit: int | None
    """Maximum number of messages, 1 to 1,000,000, not counting the pinned prefix and the last
    question."""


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
    """Maximum number of messages, 1 to 1,000,000, not counting the pinned prefix and the last
    question."""


class ManualConfig(StrategyConfig, total=False):
    """The app compacts when a window has `needs_compaction`."""


class CompactorConfig(StrategyConfig, total=False):
    """The limits of `summarize` and `webhook`."""

    max_tokens: int
    """Maximum size in tokens of the summary or the webhook's result, 16 to 100,000; by default
    1,000."""
    timeout_s: float
    """The timeout of one compaction in seconds, 0.1 to 3,600; by default 60."""
    runs_per_hour: int
    """Maximum number of compactions per hour for one context, 1 to 10,000; by default 30."""


class SummarizeConfig(CompactorConfig, total=False):
    """Lets a model summarise the oldest turns."""

    endpoint: Required[str]
    """The base URL of the model's API, such as `https://api.openai.com/v1`."""
    model: Required[str]
    """The model that writes the summaries."""
    api: Literal["openai", "anthropic"]
    """The protocol of the endpoint; by default `openai`."""
    key: str | None
    """The name of the file with the model's API key, in the nodes' `compactor_keys_dir`. Never give
    the key itself."""
    prompt: str | None
    """Instructions that replace the built-in ones."""
    parameters: dict[str, Any]
    """Additional fields for the request to the model, such as `temperature`."""


class WebhookConfig(CompactorConfig, total=False):
    """Asks your HTTP endpoint for the messages that replace the oldest turns."""

    url: Required[str]
    """The URL of the endpoint."""
    key: str | None
    """The name of a file in the nodes' `compactor_keys_dir`, which signs the requests."""


class Recall(TypedDict, total=False):
    """Brings back messages that have left the window, as a block before a user's message."""

    when: Literal["asked", "auto", "always"]
    """When to recall earlier messages; by default `auto`. With `asked`, only an append with
    `recall=True` does."""
    tokens: int
    """Maximum size of one block of recalled messages, 64 to 32,000 tokens. The default depends on
    the budget."""
    ratio: float
    """With `auto`, messages are recalled if the best match outside the window outscores the best
    match inside it by more than this factor. The default is 1.5, or 1 for budgets of 8,000 tokens
    and more."""
    scope: str
    """The metadata field that identifies a user, such as `user`. Windows then start with that
    user's profile, and recall also searches the user's other contexts."""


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
    """Convert the name of a strategy or a stored policy to the object that the HTTP API expects."""
    return {"strategy": name} if name in SIMPLE_STRATEGIES else {"ref": name}
