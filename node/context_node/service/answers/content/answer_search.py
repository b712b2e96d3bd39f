"""Picks a question's answer from the messages after it, among which other turns may stand."""

from collections import deque
from dataclasses import dataclass, field

from context_node.service.answers.content import senders, tool_parts
from context_node.service.answers.content.calls import open_calls, result_ids
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.content.responses import judge
from context_node.state.api.answers import Ending
from context_node.state.api.marks import Outcome
from context_node.state.api.turns import Decision
from context_node.state.shard.turns import Question, Turn
from context_windows.messages.audience import audience_of
from context_windows.messages.parts import CALL, CALL_AND_RESULT, part_kind

MESSAGES_MAX, MESSAGES_BYTES_MAX = 200, 8 << 20
"""How much of a long answer is returned: its newest messages."""


@dataclass(slots=True)
class Answer:
    """What follows a question on one branch."""

    first: Question
    last: Question
    """The oldest and the newest question that it answers, or would answer."""
    messages: deque[Stored] = field(default_factory=deque)
    start_seq: int = 0
    """The first message that the model wrote after it had seen `last`, or 0 if there is none."""
    calls: tuple[str, ...] = ()
    ending: Ending | None = None
    is_superseded: bool = False
    """Whether it has no ending, but a later turn follows it, or an earlier one has passed it."""

    @property
    def newest(self) -> Stored:
        return self.messages[-1]

    @property
    def is_unfinished(self) -> bool:
        return bool(self.messages) and self.newest.marks.is_unfinished

    @property
    def is_withdrawn(self) -> bool:
        return any(message.withdrawal is not None for message in self.messages)

    @property
    def has_calls(self) -> bool:
        parts = [part for message in self.messages for part in message.parts]
        return any(part_kind(part) in (CALL, CALL_AND_RESULT) for part in parts)

    @property
    def steps(self) -> list[bytes]:
        """Its finished messages, without the empty one that marks the start of a retry."""
        return [
            each.body
            for each in self.messages
            if not each.marks.is_unfinished
            and (each.marks.ending or each.has_content or each.is_erased)
        ]

    @property
    def retry_seq(self) -> int:
        """The first message that a retry leaves behind: the one with the ending, or the results of
        cancelled calls before it. Those calls can still run."""
        *earlier, last = self.messages
        while earlier and earlier[-1].is_result("cancelled"):
            if not self.is_unbroken_from(earlier[-1].seq):
                break
            last = earlier.pop()
        return last.seq

    def interruption_seq(self, token: str) -> int:
        """Return the first message that the node wrote when it took the turn from this token."""
        *earlier, last = self.messages
        while earlier:
            is_own = earlier[-1].marks.lease == token
            if not (is_own or earlier[-1].is_result("cancelled")):
                break
            last = earlier.pop()
        return last.seq

    def is_unbroken_from(self, seq: int) -> bool:
        """Whether no other message stands between its messages from `seq` on. A branch that began
        at `seq` would take such a message off the page."""
        own = [message.seq for message in self.messages if message.seq >= seq]
        return own == [*range(seq, seq + len(own))]

    def has_id(self, id: str | None) -> bool:
        return bool(self.messages) and self.newest.id == id

    def before(self, seq: int) -> Answer:
        """Return the answer without its messages from `seq` on. With 0, all stay."""
        kept = Answer(self.first, self.last)
        for message in self.messages:
            if not seq or message.seq < seq:
                kept.add(message)
        return kept

    def calls_from(self, seq: int, outcome: Outcome) -> set[str]:
        """Return the calls that get this outcome in the messages from `seq` on. None do for 0."""
        later = [message for message in self.messages if 0 < seq <= message.seq]
        return {id for message in later for id in message.marks.calls_with(outcome)}

    def agrees_with(self, decision: Decision, turn: Turn) -> bool:
        """Whether a decision only repeats what has become of its call."""
        if decision.call_id in turn.approved:
            return decision.approved
        for message in reversed(self.messages):
            for tool in tool_parts.among(message.parts):
                if tool.approval and tool.approval_id == decision.call_id:
                    return tool.approval.get("approved") is decision.approved
            if decision.call_id in result_ids(message.parts):
                outcome = message.marks.outcomes.get(decision.call_id)
                return outcome in ((None, "unknown") if decision.approved else ("denied",))
        return False

    def add(self, message: Stored) -> None:
        self.messages.append(message)
        bytes_max = max(MESSAGES_BYTES_MAX, len(message.body))
        while len(self.messages) > MESSAGES_MAX or (
            sum(len(each.body) for each in self.messages) > bytes_max
        ):
            self.messages.popleft()
        self.calls = open_calls(self.calls, message.parts)
        if message.marks.ending is not None:
            self.ending = message.marks.ending
        elif message.is_erased and message.role == "assistant":
            self.ending = "stopped"  # Its metadata is gone, and nothing may bring its text back.
        elif message.marks.turn is None and not (self.calls or self.is_unfinished):
            # It was appended without a turn, so only its shape shows whether it is final.
            self.ending = judge([message.as_new()], (), ()).ending


@dataclass(slots=True)
class Search:
    """Give it each message after the question, until its `answer` has an ending."""

    question: Stored
    answer: Answer
    questions: dict[str, Question]
    """The question and those after it, by id. A turn that answers any of them answers the first."""
    name: str | None = None
    """The mark `turn` of the answer's messages. None if they were appended without a turn."""
    foreign: set[str] = field(default_factory=set)
    """The ids of the questions from the first of another person on. Their turns are not its own."""
    hidden: dict[str, Question] = field(default_factory=dict)
    """The later questions that are hidden now, by id. The turn may have read them before."""

    def note(self, message: Stored) -> None:
        answer, name = self.answer, message.marks.turn
        # In answers that release 0.3 stored, the name of a regeneration follows the question's id.
        id = message.marks.question_id or ""
        asked = self.questions.get(id) or self.questions.get(id.partition(" ")[0])
        if asked is None and name in self.questions:
            asked = self.hidden.get(id)
        if name is None and audience_of(message.role, message.metadata) == "none":
            return  # A note among the staff answers nothing, not even a hidden question.
        if name is None and message.is_hidden and not self.question.is_hidden:
            self.hidden[message.name] = Question(message.seq, message.name)
            return  # No model reads it, so it is neither a question nor an answer.
        is_other = name is not None and self.question.name not in (name, id) and not answer.messages
        if is_other and self.question.withdrawal is not None and message.withdrawal is None:
            return  # A question that was rejected alone is no part of the turn around it.
        if name is None and message.is_kept:
            return  # It only repeats a call of a withdrawn answer.
        if message.is_question and asked is None and name is None and self._is_foreign(message):
            self.foreign.add(message.name)
        elif name in self.foreign:
            answer.is_superseded |= message.has_content
        elif message.is_question and asked is None:
            self.questions[message.name] = last = Question(message.seq, message.name)
            answer.last = answer.last if answer.messages else last
        elif not answer.messages:
            if asked is not None or (name is None and message.role == "assistant"):
                self.name, answer.start_seq = name, message.seq
                if asked is not None and name is not None:
                    answer.first = self.questions.get(name, Question(answer.first.seq, name))
                    answer.last = asked
                answer.add(message)
        elif name == self.name or (name is None and message.is_erased and message.role != "user"):
            if asked is not None and asked != answer.last:
                answer.start_seq, answer.last = message.seq, asked
            answer.add(message)
        elif name is not None:
            # A question that was stopped while it waited leaves only an ending in another turn.
            has_ended = message.marks.ending is not None or message.is_erased
            is_mark = has_ended and not message.has_content
            answer.is_superseded |= not is_mark
        elif result_ids(message.parts) and len(self.questions) > 1:
            # An edit has stopped the turn, and has taken its results to this branch.
            answer.is_superseded = True

    def _is_foreign(self, message: Stored) -> bool:
        is_known = not (message.is_erased or self.question.is_erased)
        return bool(self.foreign) or (is_known and senders.is_foreign(message, self.question))
