"""What `fit` and `convert` return."""

from collections.abc import Iterator, Mapping
from typing import Any, NotRequired, TypedDict

from context_windows.formats import ProviderWindow
from context_windows.formats.dialects.bedrock import with_bytes

_ARGUMENTS = ("system", "instructions", "messages", "input", "tools", "toolConfig")


class Omission(TypedDict):
    """A way in which a request differs from the messages that were given."""

    index: int | None
    """The position of the message in the caller's list. None for the instructions and the tools."""
    seq: int | None
    """Its number from 1 on, by which placeholders in the request name it."""
    part: int | None
    """The position of the part in the message, or of the tool. None for the whole message."""
    code: str
    """What happened, for programs: `evicted`, `shortened`, and the others that the manual lists."""
    why: str
    """The same for people. The wording may change."""
    setting: NotRequired[str]
    """`instructions` or `tools`, if the entry is about one of them."""


class FittedWindow(Mapping[str, Any]):
    """The arguments of an SDK's call, with facts about them as attributes.

        client.chat.completions.create(model=model, **window)

    The mapping has `messages`, or `input` for `openai-responses`, or `contents` and `config` for
    `gemini`. The instructions and the tools are where the SDK takes them. All values are new
    objects, which the caller may change."""

    def __init__(
        self,
        request: ProviderWindow,
        *,
        format: str,
        last_seq: int,
        used_tokens: int,
        left_out_tokens: int,
        token_budget: int,
        needs_compaction: bool,
        omitted: list[Omission],
        warnings: list[str],
    ) -> None:
        body = request.body
        self._arguments = {name: body[name] for name in _ARGUMENTS if name in body}
        if format == "gemini":
            config = {
                name: body[name] for name in ("system_instruction", "tools") if body.get(name)
            }
            self._arguments = {"contents": body["contents"], "config": config}
        elif format == "bedrock":
            for name in body.keys() & {"system", "messages"}:
                self._arguments[name] = with_bytes(body[name])
        self.last_seq = last_seq
        """The number of messages in the history."""
        self.used_tokens = used_tokens
        """The size of the request in tokens, with its instructions and tools."""
        self.left_out_tokens = left_out_tokens
        """By how much it is shorter than a request with the whole history."""
        self.token_budget = token_budget
        self.over_budget = used_tokens > token_budget
        """Whether the messages that must stay are larger than the budget."""
        self.needs_compaction = needs_compaction
        """With the policy `manual`: whether it is time to replace old messages by a summary."""
        self.omitted = omitted
        """All that is left out, shortened or otherwise changed, in the order of the messages."""
        self.warnings = warnings
        self.waits_for = list(request.waits_for)
        """The ids of the tool calls at the end that have no result yet. A provider refuses the
        request until the results follow."""
        self.ends_with = request.ends_with
        """Who speaks last: `user` (also by results), `assistant` or `system`; empty if nobody."""

    @property
    def messages(self) -> list[dict[str, Any]]:
        """The messages, whatever the SDK calls them."""
        (found,) = (self[name] for name in ("messages", "input", "contents") if name in self)
        messages: list[dict[str, Any]] = found
        return messages

    def __getitem__(self, name: str) -> Any:
        return self._arguments[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._arguments)

    def __len__(self) -> int:
        return len(self._arguments)

    def __repr__(self) -> str:
        return (
            f"<FittedWindow messages={len(self.messages)} used_tokens={self.used_tokens}"
            f" omitted={len(self.omitted)}>"
        )
