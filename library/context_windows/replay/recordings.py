"""Prepares a recorded conversation for replay: finds its model calls, the text that each answer
needed, and the windows that the recorded agent had. All trimming methods share this work."""

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from context_windows.api.cache import Cache
from context_windows.api.sdk_objects import given_messages
from context_windows.api.settings import Settings
from context_windows.api.windows import Messages
from context_windows.preparation.histories import History
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.readers.files import Conversation
from context_windows.replay.contents import Content, Contents, View
from context_windows.replay.needs import Needs, NeedsReader
from context_windows.window.items import Item


class Call(NamedTuple):
    """One model call in a recorded conversation."""

    position: int
    """The number of messages that precede the call's answer."""
    at_ms: int
    """The time of the newest message before the answer, in Unix milliseconds; 0 if the conversation
    has no times."""
    needs: Needs
    """The earlier text that the answer depends on, limited to text that was in the recorded agent's
    window."""
    sources: dict[str, Content]
    """Maps each text in `needs` to the newest message that contained it."""
    typed: int
    """A bit mask of the user's typed messages that were in the recorded agent's window (see
    `Content.typed`)."""


class Recording:
    """The active branch of a recorded conversation, with its token counts and its model calls. The
    constructor raises `InvalidInputError` if a message is invalid."""

    def __init__(self, chat: Conversation, settings: Settings, cache: Cache) -> None:
        self._cache = cache
        seqs = _active_seqs(chat)
        self._messages = [_without_parent(chat.messages[seq - 1]) for seq in seqs]
        self._prepared: dict[bytes, list[PreparedMessage]] = {}
        prepared = self.prepared(settings)
        self._items = _items(prepared)
        self.tokens = sum(item.tokens for item in self._items)
        self.contents = Contents(self._items, settings)
        positions = {seq: position for position, seq in enumerate([0, *seqs])}
        self.compactions = {
            positions[each.after_seq]: _items(self.prepare(each.replacement, settings))
            for each in chat.compactions
            if each.after_seq in positions
        }
        """The app's history right after each of its own compactions, keyed by the number of
        messages before the compaction."""
        self.calls = [*self._model_calls(prepared)]
        self.prompt_tokens = self._prompt_tokens(prepared)
        """The estimated tokens of the app's system prompt and tool definitions. They are billed as
        cached, and do not count against the budget."""

    def prepared(self, settings: Settings) -> list[PreparedMessage]:
        """Return the conversation's messages, parsed and with the token counts that the policy in
        `settings` needs. The result is cached."""
        if (key := settings.counting_key()) not in self._prepared:
            self._prepared[key] = self.prepare(self._messages, settings)
        return self._prepared[key]

    def prepare(self, messages: Sequence[Any], settings: Settings) -> list[PreparedMessage]:
        """Parse the given messages and count their tokens, as `fit` does."""
        given = Messages(given_messages(messages), settings, self._cache)
        return [*map(given.prepared, range(len(given)))]

    def real_window(self, position: int, before: bool = False) -> list[Item]:
        """Return the window that the recorded agent had after `position` messages. If the app
        compacted its history at exactly that point, `before` selects the window before the
        compaction."""
        latest = position - 1 if before else position
        start = max((at for at in self.compactions if at <= latest), default=0)
        window = [*self.compactions.get(start, ()), *self._items[start:position]]
        return [item for item in window if not item.is_blank()]

    def _model_calls(self, prepared: Sequence[PreparedMessage]) -> Iterator[Call]:
        reader, view = NeedsReader(), View(self.contents)
        first_ms = next((each.at_ms for each in prepared if each.at_ms), 0)
        times = [*accumulate((each.at_ms for each in prepared), max, initial=first_ms)]
        typed = [*accumulate((item in self.contents.typed for item in self._items), initial=0)]
        roles = [item.role for item in self._items]
        for start, end in pairwise([0, *call_positions(roles), len(roles)]):
            messages = map(self.contents.of, self._items[start:end])
            needs = reader.read([piece for each in messages for piece in each.pieces])
            if not start:  # The messages before the first answer belong to no call.
                continue
            view = view.moved_to(self.real_window(start))
            needs, sources = _found_in(view, needs)
            typed_so_far = (1 << typed[start]) - 1
            yield Call(start, times[start], needs, sources, view.typed & typed_so_far)

    def _prompt_tokens(self, prepared: Sequence[PreparedMessage]) -> int:
        """Estimate the size of the app's prompt from the first call with recorded usage: the
        provider's input tokens minus the tokens of the messages. Returns 0 if no call has a
        usage."""
        for call in self.calls:
            if (usage := prepared[call.position].usage) and usage.input_tokens:
                known = sum(item.tokens for item in self.real_window(call.position))
                return max(0, usage.input_tokens - known)
        return 0


def call_positions(roles: Sequence[Any]) -> list[int]:
    """Return the index of each assistant message that follows a message of another role. Each such
    message starts the answer to one model call."""
    return [at for at in range(1, len(roles)) if roles[at] == "assistant" != roles[at - 1]]


def count_calls(chat: Conversation) -> int:
    """Return the number of model calls in the conversation's active branch, without counting
    tokens."""
    messages = [chat.messages[seq - 1] for seq in _active_seqs(chat)]
    return len(call_positions(["assistant" if _is_answer(each) else "" for each in messages]))


def _found_in(view: View, needs: Needs) -> tuple[Needs, dict[str, Content]]:
    """Reduce `needs` to the texts that the window contains. Also returns, for each such text, the
    newest message that contains it."""
    wanted = [*(line for lines in needs.edits for line in lines), *needs.names, *needs.todos]
    sources = {text: source for text in wanted if (source := view.find(text))}

    def found(texts: Sequence[str]) -> list[str]:
        return [text for text in texts if text in sources]

    edits = [lines for lines in map(found, needs.edits) if lines]
    return Needs(edits, found(needs.names), found(needs.todos)), sources


def _is_answer(message: dict[str, Any]) -> bool:
    """Whether the model wrote the message, which may be in any SDK's format. OpenAI's items and
    LangChain's messages may have a `type` instead of a `role`."""
    speaker = str(message.get("role") or message.get("type"))
    return speaker in ("assistant", "model", "ai", "reasoning") or speaker.endswith("_call")


def _active_seqs(chat: Conversation) -> list[int]:
    seqs = []
    seq = len(chat.messages) if chat.head_seq is None else chat.head_seq
    while seq:
        seqs.append(seq)
        parent = chat.messages[seq - 1].get("parent")
        seq = parent if type(parent) is int and 0 <= parent < seq else seq - 1
    return seqs[::-1]


def _without_parent(message: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in message.items() if name != "parent"}


def _items(prepared: Sequence[PreparedMessage]) -> list[Item]:
    return History(prepared.__getitem__, range(1, len(prepared) + 1))[:]
