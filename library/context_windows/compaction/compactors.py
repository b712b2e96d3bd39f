"""The settings of the strategies that get summaries from a model or a webhook (a *compactor*).

Such a call is too slow to make while a message is appended. The server makes it in the background,
and then replaces a range of messages with the result. Until then, messages are evicted only if the
window exceeds its budget.
"""

import re
from typing import Any, Literal

import msgspec

from context_windows.compaction.options import StrategyConfig, check_range
from context_windows.errors import InvalidPolicyError

_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,252}")
_URL = re.compile(
    r"""https?://(?P<login>[^\s/?\#]*@)?
    (?:[\w.-]+ | \[[\da-f.]*:[\da-f.]*:[\da-f:.]*\])
    (?::(?P<port>\d{1,5}))?
    (?:[/?\#][!-~]*)?""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
"""Matches an HTTP or HTTPS URL. `urllib.parse` is not used because it differs between Python
releases, and all replicas must accept the same URLs (W5)."""
URL_CHARS_MAX = 2_048
TEXT_CHARS_MAX = 16_000


class Compactor(StrategyConfig, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings shared by the strategies that call a model or a webhook for summaries."""

    identifiers: bool = True
    max_tokens: int = 1_000
    """Maximum size of a summary in tokens, from 16 to 100,000."""
    timeout_s: float = 60.0
    """How long to wait for the endpoint's response, from 0.1 to 3,600 seconds."""
    runs_per_hour: int = 30
    """Maximum number of summarization runs per context and hour, from 1 to 10,000."""

    def address(self) -> str:
        """Return the URL that this compactor calls. The server limits concurrent runs by this
        address."""
        return ""

    def check(self, field: str) -> None:
        """Raise `InvalidPolicyError` if a setting is invalid. `field` is the config's path in the
        request, for the error message."""
        check_range(self.max_tokens, 16, 100_000, f"{field}.max_tokens")
        check_range(self.timeout_s, 0.1, 3600, f"{field}.timeout_s")
        check_range(self.runs_per_hour, 1, 10_000, f"{field}.runs_per_hour")


class Summarize(Compactor, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The config of the strategy `summarize`, which asks a model to summarize old messages."""

    endpoint: str
    """The base URL of the API, such as `https://api.openai.com/v1`."""
    model: str
    api: Literal["openai", "anthropic"] = "openai"
    key: str | None = None
    """The name of the file in the server's `compactor_keys_dir` that contains the API key."""
    prompt: str | None = None
    """Instructions for the summarizing model, which replace the built-in instructions."""
    parameters: dict[str, Any] = msgspec.field(default_factory=dict)
    """Additional fields for the body of the request to the model, such as `temperature`."""

    def address(self) -> str:
        return self.endpoint

    def check(self, field: str) -> None:
        Compactor.check(self, field)
        _check_url(self.endpoint, f"{field}.endpoint")
        _check_key(self.key, f"{field}.key")
        _check_length(self.model, 200, f"{field}.model")
        if self.prompt is not None:
            _check_length(self.prompt, TEXT_CHARS_MAX, f"{field}.prompt")


class Webhook(Compactor, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The config of the strategy `webhook`, which asks your HTTP endpoint to replace old
    messages."""

    url: str
    key: str | None = None
    """The name of the file in the server's `compactor_keys_dir` that contains the key for signing
    the requests."""

    def address(self) -> str:
        return self.url

    def check(self, field: str) -> None:
        Compactor.check(self, field)
        _check_url(self.url, f"{field}.url")
        _check_key(self.key, f"{field}.key")


COMPACTORS: dict[str, type[Compactor]] = {
    "summarize": Summarize,
    "webhook": Webhook,
}
"""The config class of each strategy that calls an external service, by the strategy's name."""


def _check_length(text: str, most: int, field: str) -> None:
    if not 1 <= len(text) <= most:
        raise InvalidPolicyError(f"{field} must have from 1 to {most:,} characters.", field=field)


def _check_url(url: str, field: str) -> None:
    found = _URL.fullmatch(url) if len(url) <= URL_CHARS_MAX else None
    if found is None or not 0 < int(found["port"] or 1) < 65_536:
        raise InvalidPolicyError(
            f"{field} must be a URL such as https://example.com/path.", field=field
        )
    if found["login"]:
        raise InvalidPolicyError(
            f"{field} must not contain a user or a password; everybody who reads the policy would"
            " see it. Put it into a file of compactor_keys_dir and name the file in `key`.",
            field=field,
        )


def _check_key(name: str | None, field: str) -> None:
    if name is not None and _NAME.fullmatch(name) is None:
        raise InvalidPolicyError(
            f"{field} must be the name of a file in compactor_keys_dir: letters, digits, '.', '_'"
            " and '-'. Never put the key itself into a policy.",
            field=field,
        )
