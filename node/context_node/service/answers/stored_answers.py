"""Finds a question's answer in the history.

Only the newest turn has a record. A repeat of any older question gets what the messages themselves
say, so this also works for imported chats.
"""

from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from context_node.service.answers.marks import (
    JOINED,
    REGENERATE,
    TURN,
    as_new,
    ending_of,
    has_content,
    id_of,
    open_calls,
    result_ids,
    tool_calls,
    with_marks,
)
from context_node.service.answers.turn_log import Target
from context_node.service.history import HistoryReader, with_patches
from context_node.service.lookups import find_seq, pause
from context_node.state.api.answers import ENDING, UNFINISHED, Ending
from context_node.state.api.errors import IdempotencyConflict, MessageNotFound
from context_node.state.api.requests import MessageName
from context_node.state.api.turns import ToolCall
from context_node.state.shard.branches import Branch
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import Question, Turn
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.ranges import Range

Stored = dict[str, Any]

READ_MESSAGES, READ_BYTES = 16, 1 << 20
"""How much of the history is read at a time. Most answers directly follow their question."""

MESSAGES_MAX, MESSAGES_BYTES_MAX = 200, 8 << 20
"""How much of a long answer is returned: its newest messages."""

VARIANTS_MAX = 16
"""How many of a question's newest answers are searched for a repeated regeneration."""


@dataclass(slots=True)
class Answer:
    """What follows a question on one branch."""

    first: Question
    last: Question
    """The oldest and the newest question that it answers, or would answer."""
    messages: deque[tuple[bytes, Stored]] = field(default_factory=deque)
    start_seq: int = 0
    """The first message that the model wrote after it had seen `last`, or 0 if there is none."""
    calls: tuple[str, ...] = ()
    ending: Ending | None = None
    is_superseded: bool = False
    """Whether it has no ending, but a later turn follows it."""

    @property
    def newest(self) -> Stored:
        return self.messages[-1][1]

    @property
    def is_unfinished(self) -> bool:
        return bool(self.messages) and self.newest["metadata"].get(UNFINISHED) is True

    @property
    def steps(self) -> list[bytes]:
        """Its finished messages, without the empty one that marks the start of a retry."""
        return [
            body
            for body, each in self.messages
            if not each["metadata"].get(UNFINISHED)
            and (ENDING in each["metadata"] or has_content(each["parts"]) or each.get("erased"))
        ]

    def add(self, body: bytes, message: Stored) -> None:
        self.messages.append((body, message))
        while len(self.messages) > MESSAGES_MAX or (
            sum(len(each) for each, _ in self.messages) > max(MESSAGES_BYTES_MAX, len(body))
        ):
            self.messages.popleft()
        self.calls = open_calls(self.calls, message["parts"])
        if (ending := message["metadata"].get(ENDING)) in get_args(Ending):
            self.ending = ending
        elif message.get("erased") and message["role"] == "assistant":
            self.ending = "stopped"  # Its metadata is gone, and nothing may bring its text back.
        elif _turn_of(message) is None and not (self.calls or self.is_unfinished):
            # It was appended without a turn, so only its shape shows whether it is final.
            self.ending = ending_of(as_new(message), None)


@dataclass(frozen=True, slots=True)
class StoredAnswers:
    """Reads one context's history. The methods raise `ContextNotFound` after its purge."""

    histories: HistoryReader
    target: Target

    async def message(self, seq: int) -> Stored:
        return (await self._read([(seq, seq)]))[0][1]

    async def steps(self, first: int, last: int) -> list[tuple[bytes, Stored]]:
        """Return the finished messages of turns from `first` to `last`, on the branch of `last`."""
        branch = Branch(self.target.meta.tree.branch(last).between(first, last))
        found = [each async for each in self._after(branch, first - 1)]
        return [at for at in found if _turn_of(at[1]) and UNFINISHED not in at[1]["metadata"]]

    async def calls(self, turn: Turn) -> list[ToolCall]:
        """Return the tool calls of a turn that have no result yet, in the model's order."""
        found: dict[str, ToolCall] = {}
        seq = turn.last_seq
        while len(found) < len(set(turn.calls)) and seq > turn.first.seq:
            for call in tool_calls((await self.message(seq))["parts"]):
                if call.id in turn.calls:
                    found.setdefault(call.id, call)
            seq = self.target.meta.tree.parent(seq)
        return [found[id] for id in turn.calls if id in found]

    async def results_after(self, seq: int) -> list[NewMessage]:
        """Return the results of the tools that were running when the question `seq` arrived."""
        meta, results = self.target.meta, []
        async with aclosing(self._after(meta.branch, seq)) as messages:
            async for _, message in messages:
                is_output = message["role"] == "assistant" and has_content(message["parts"])
                if is_output or seq not in meta.branch:
                    break
                if result_ids(message["parts"]) and meta.is_visible(message["seq"]):
                    results.append(replace(with_marks(as_new(message), {}), id=None))
        return results

    async def is_withdrawn(self, seq: int) -> bool:
        """Whether the question that message `seq` answers is hidden, or it or a step is erased."""
        asked, meta = (await self.question(seq))["seq"], self.target.meta
        branch, erased = meta.tree.branch(seq), erased_seqs(meta.history.erasures)
        is_hidden = any(each.first <= asked <= each.last for each in meta.hidden())
        return is_hidden or any(asked <= each and each in branch for each in erased)

    async def question(self, name: MessageName) -> Stored:
        """Return the question with this seq or id, or else the one that this message answers.
        Raises `MessageNotFound`."""
        replica, context = self.target.replica, self.target.context
        message = await self.message(find_seq(replica, context, name))
        if not _is_question(message) and (id := _newest_question_id(message)):
            with suppress(MessageNotFound):  # Other questions may stand between the two.
                message = await self.message(find_seq(replica, context, id))
        while not _is_question(message):
            if not (parent := context.meta.tree.parent(message["seq"])):
                raise MessageNotFound(f"The message {name} follows no question of a user.")
            message = await self.message(parent)
        return message

    async def check_repeat(self, seq: int, sent: NewMessage) -> Stored:
        """Return the stored message `seq`. Raises `IdempotencyConflict` if `sent` has its id but
        other content. Metadata may differ, as a webhook's event id does at each delivery."""
        stored = await self.message(seq)
        own = _content(stored["role"], stored["parts"], stored.get("file_key", ""))
        if not stored.get("erased") and own != _content(sent.role, sent.parts, sent.file_key):
            raise IdempotencyConflict(
                "This id was used before for other content; nothing was stored. To edit a"
                " question, send it with a new id and `replaces`.",
                ids=[sent.id],
                seqs=[seq],
                seq=seq,
            )
        return stored

    async def answer(self, question: Stored, through: int) -> Answer:
        """Return the answer to a question, on the active branch if that has the message `through`,
        and otherwise on the newest branch that has it."""
        meta, asked = self.target.meta, Question(question["seq"], id_of(question))
        branch = meta.branch
        if through not in branch:
            branch = meta.tree.branch(meta.tree.newest_leaf(through, meta.last_seq))
        search = _Search(Answer(asked, asked), {asked.id: asked})
        async with aclosing(self._after(branch, asked.seq)) as messages:
            async for body, message in messages:
                search.note(body, message)
                if search.answer.ending:
                    break
        return search.answer

    async def regenerated(self, seq: int, name: str) -> int:
        """Return the newest variant of message `seq` that was regenerated under this name, or 0."""
        variants = self.target.meta.tree.siblings([seq]).get(seq, [seq])
        for variant in reversed(variants[-VARIANTS_MAX:]):
            if (await self.message(variant))["metadata"].get(REGENERATE) == name:
                return variant
        return 0

    async def _after(self, branch: Branch, seq: int) -> AsyncGenerator[tuple[bytes, Stored], None]:
        while ranges := branch.after(seq, READ_MESSAGES):
            for body, message in await self._read(ranges):
                seq = message["seq"]
                yield body, message
            if seq < branch.head:
                await pause(self.target.replica)

    async def _read(self, ranges: list[Range]) -> list[tuple[bytes, Stored]]:
        replica, context = self.target.replica, self.target.context
        if not (rows := await self.histories.read(replica, context, ranges, bytes_max=READ_BYTES)):
            raise not_found(context.id)
        return [
            (body, msgspec.json.decode(body)) for _, body in with_patches(replica, context, rows)
        ]


@dataclass(slots=True)
class _Search:
    """Picks a question's answer from the messages after it, among which other turns may stand."""

    answer: Answer
    questions: dict[str, Question]
    """The question and those after it, by id. A turn that answers any of them answers the first."""
    name: str | None = None
    """The mark `turn` of the answer's messages. None if they were appended without a turn."""

    def note(self, body: bytes, message: Stored) -> None:
        answer, name = self.answer, _turn_of(message)
        # In answers that release 0.3 stored, the name of a regeneration follows the question's id.
        id = _newest_question_id(message) or ""
        asked = self.questions.get(id) or self.questions.get(id.partition(" ")[0])
        if _is_question(message) and asked is None:
            self.questions[id_of(message)] = last = Question(message["seq"], id_of(message))
            answer.last = answer.last if answer.messages else last
        elif not answer.messages:
            if asked is not None or (name is None and message["role"] == "assistant"):
                self.name, answer.start_seq = name, message["seq"]
                if asked is not None and name is not None:
                    answer.first = self.questions.get(name, Question(answer.first.seq, name))
                    answer.last = asked
                answer.add(body, message)
        elif name == self.name or (message.get("erased") and message["role"] != "user"):
            if asked is not None and asked != answer.last:
                answer.start_seq, answer.last = message["seq"], asked
            answer.add(body, message)
        elif name is not None:
            # A question that was stopped while it waited leaves only an ending in another turn.
            is_mark = ENDING in message["metadata"] and not has_content(message["parts"])
            answer.is_superseded |= not is_mark


def _is_question(message: Stored) -> bool:
    # Some formats send tool results with the role "user".
    return message["role"] == "user" and not result_ids(message["parts"])


def _turn_of(message: Stored) -> str | None:
    name = message["metadata"].get(TURN)
    return name if type(name) is str else None


def _newest_question_id(message: Stored) -> str | None:
    name = message["metadata"].get(JOINED)
    return name if type(name) is str else _turn_of(message)


def _content(role: str, parts: object, file_key: str) -> bytes:
    # Each request marks the stubs of its files with a key of its own.
    return msgspec.json.encode([role, parts], order="sorted").replace(file_key.encode(), b"")
