"""What `fit` and `convert` return."""

from typing import Any, Generic, Literal, NotRequired, TypedDict, TypeVar, cast

from context_windows.api.request_types import Format
from context_windows.formats import ProviderWindow
from context_windows.formats.dialects.bedrock import with_bytes
from context_windows.formats.omissions import OmissionCode as FormatChange

Request_co = TypeVar("Request_co", covariant=True)

Removal = Literal[
    "evicted", "skipped", "replaced", "shortened", "cleared", "partial", "blank", "hidden"
]
"""What has happened to a message that the window lacks, in whole or in part."""

OmissionCode = Removal | FormatChange
"""The kind of an `Omission`. docs/using/library.md and docs/using/formats.md explain each."""

_ARGUMENTS = ("system", "instructions", "messages", "input", "tools", "toolConfig")


class Omission(TypedDict):
    """A way in which a request differs from the messages that were given."""

    index: int | None
    """The position of the message in the caller's list. None for the instructions and the tools."""
    seq: int | None
    """Its number from 1 on, by which placeholders in the request name it."""
    part: int | None
    """The position of the part in the message, or of the tool. None for the whole message."""
    code: OmissionCode
    """What happened, for programs: `evicted`, `shortened`, and the others that the manual lists."""
    why: str
    """The same for people. The wording may change."""
    setting: NotRequired[Literal["instructions", "tools"]]
    """`instructions` or `tools`, if the entry is about one of them."""


class FittedWindow(Generic[Request_co]):
    """A request that fits a model, and facts about what it leaves out.

        client.chat.completions.create(model=model, **window.request)

    All values are new objects, so the caller may change them.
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
        """By how much it is shorter than a request with the whole history."""
        self.token_budget = token_budget
        """The budget that was given, or else the model's default one."""
        self.over_budget = used_tokens > token_budget
        """Whether the messages that must stay are larger than the budget."""
        self.needs_compaction = needs_compaction
        """With the policy `manual`: whether it is time to replace old messages by a summary."""
        self.omitted = omitted
        """All that is left out, shortened or otherwise changed, in the order of the messages."""
        self.warnings = warnings
        """The text of each `FitWarning`."""
        self.waits_for = list(written.waits_for)
        """The ids of the tool calls at the end that have no result yet. A provider refuses the
        request until the results follow."""
        self.ends_with = written.ends_with
        """Who speaks last: `user` (also by results), `assistant` or `system`; empty if nobody."""

    @property
    def request(self) -> Request_co:
        """The arguments of the SDK's call, with the instructions and the tools where it takes them.

        It has `messages`. For `openai-responses` it has `input` instead, and for `gemini` it has
        `contents` and `config`.
        """
        return cast(Request_co, self._arguments)

    @property
    def messages(self) -> list[Any]:
        """The messages in `request`, whatever the SDK calls them."""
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
