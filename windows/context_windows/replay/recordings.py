"""A recorded conversation, read and counted once for all methods: its model calls, what each answer
needed, and the windows that the real agent had."""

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
    """One call of the model."""

    position: int
    """The number of messages before its answer."""
    at_ms: int
    """The time of the newest of these messages; 0 if the conversation has no times."""
    needs: Needs
    """Only what the real agent had in its context."""
    sources: dict[str, Content]
    """For each needed text, the newest message that had it."""
    typed: int
    """The user's messages that the real agent had, as in `Content`."""


class Recording:
    """The active branch of a conversation. Raises `InvalidInputError`."""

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
        """The app's history after each of its own compactions, by the number of messages before."""
        self.calls = [*self._model_calls(prepared)]
        self.prompt_tokens = self._prompt_tokens(prepared)
        """The app's system prompt and tools. They are billed as cached, outside the budget."""

    def prepared(self, settings: Settings) -> list[PreparedMessage]:
        """The messages with the costs that the policy of the settings needs."""
        if (key := settings.counting_key()) not in self._prepared:
            self._prepared[key] = self.prepare(self._messages, settings)
        return self._prepared[key]

    def prepare(self, messages: Sequence[Any], settings: Settings) -> list[PreparedMessage]:
        """Any messages, read and counted as by `fit`."""
        given = Messages(given_messages(messages), settings, self._cache)
        return [*map(given.prepared, range(len(given.keys)))]

    def real_window(self, position: int, before: bool = False) -> list[Item]:
        """What the real agent had after so many messages, or `before` its compaction there."""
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
        """What the provider counted for the first request, beyond its messages."""
        for call in self.calls:
            if (usage := prepared[call.position].usage) and usage.input_tokens:
                known = sum(item.tokens for item in self.real_window(call.position))
                return max(0, usage.input_tokens - known)
        return 0


def call_positions(roles: Sequence[Any]) -> list[int]:
    """The positions of the messages that begin an answer."""
    return [at for at in range(1, len(roles)) if roles[at] == "assistant" != roles[at - 1]]


def count_calls(chat: Conversation) -> int:
    """The number of its model calls, without counting any tokens."""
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
    """In any format. OpenAI's items and LangChain's messages may have a type in place of a role."""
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
