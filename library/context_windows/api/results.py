"""The types that `fit` and `convert` return."""

from typing import Any, Literal, NotRequired, TypedDict, cast

from context_windows.api.request_types import Format
from context_windows.formats import ProviderWindow
from context_windows.formats.dialects.bedrock import with_bytes
from context_windows.formats.omissions import OmissionCode as FormatChange

Removal = Literal[
    "evicted", "skipped", "replaced", "shortened", "cleared", "partial", "blank", "hidden"
]
"""The reason why a message is missing from the window, in whole or in part."""

OmissionCode = Removal | FormatChange
"""The machine-readable kind of an `Omission`. docs/using/library.md and docs/using/formats.md
explain each code."""

_ARGUMENTS = ("system", "instructions", "messages", "input", "tools", "toolConfig", "container")


class Omission(TypedDict):
    """One difference between the request and the messages that were passed in, such as an evicted
    or truncated message."""

    index: int | None
    """The index of the message in the caller's list. None for the instructions and the tools."""
    seq: int | None
    """The message's sequence number, starting at 1. Placeholders in the request refer to messages
    by this number."""
    part: int | None
    """The index of the affected part in the message, or of the affected tool. None if the whole
    message is affected."""
    code: OmissionCode
    """A machine-readable code for what happened, such as `evicted` or `shortened`. The manual lists
    all codes."""
    why: str
    """A human-readable explanation of what happened. The wording may change between releases."""
    setting: NotRequired[Literal["instructions", "tools"]]
    """The affected argument, if this entry is about the instructions or the tools instead of a
    message."""


class FittedWindow[Request_co]:
    """A request that fits a model's token budget, with a report of what was left out.

        client.chat.completions.create(model=model, **window.request)

    All values are new objects, so the caller may modify them.
    """

    def __init__(
        self,
        written: ProviderWindow,
        *,
        format: Format,
        last_seq: int,
        used_tokens: int,
        left_out_tokens: int,
        token_budget: int,
        needs_compaction: bool,
        omitted: list[Omission],
        warnings: list[str],
    ) -> None:
        self._arguments = _sdk_arguments(written.body, format)
        self.format: Format = format
        """The format of the request."""
        self.last_seq = last_seq
        """The number of messages in the history."""
        self.used_tokens = used_tokens
        """The size of the request in tokens, with its instructions and tools."""
        self.left_out_tokens = left_out_tokens
        """The number of tokens saved, compared with a request that contains the whole history."""
        self.token_budget = token_budget
        """The token budget that was applied: the caller's, or else the model's default."""
        self.over_budget = used_tokens > token_budget
        """Whether the request exceeds the budget, because the messages that cannot be evicted are
        too large."""
        self.needs_compaction = needs_compaction
        """Whether it is time to replace old messages with a summary. This is meant for the policy
        `manual`."""
        self.omitted = omitted
        """An entry for everything that was left out, truncated or otherwise changed, in message
        order."""
        self.warnings = warnings
        """The warnings about this request. `fit` also issues each as a `FitWarning`, unless
        `warn=False`."""
        self.waits_for = list(written.waits_for)
        """The ids of the final tool calls that have no result yet. A provider rejects the request
        until their results are added."""
        self.ends_with = written.ends_with
        """The role of the last speaker: `user` (which includes tool results) or `assistant`. It is
        `system` if there are only system messages, and empty if there are no messages."""

    @property
    def request(self) -> Request_co:
        """The keyword arguments for the SDK's call, including the instructions and the tools.

        The conversation is under `messages`, except for `openai-responses`, which uses `input`, and
        `gemini`, which uses `contents` and `config`.
        """
        return cast(Request_co, self._arguments)

    @property
    def messages(self) -> list[Any]:
        """The list of messages in `request`, whether the SDK calls it `messages`, `input` or
        `contents`."""
        (name,) = self._arguments.keys() & {"messages", "input", "contents"}
        return cast(list[Any], self._arguments[name])

    def __repr__(self) -> str:
        return (
            f"<FittedWindow messages={len(self.messages)} used_tokens={self.used_tokens}"
            f" omitted={len(self.omitted)}>"
        )


def _sdk_arguments(body: dict[str, Any], format: Format) -> dict[str, Any]:
    if format == "gemini":
        config = {name: body[name] for name in ("system_instruction", "tools") if body.get(name)}
        return {"contents": body["contents"], "config": config}
    arguments = {name: body[name] for name in _ARGUMENTS if name in body}
    if format == "bedrock":
        for name in body.keys() & {"system", "messages"}:
            arguments[name] = with_bytes(body[name])
    return arguments
