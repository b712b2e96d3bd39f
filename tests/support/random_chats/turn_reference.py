"""The rules of turns (H10), as users and workers can observe them. It imports nothing of the node.

A run is a series of *rounds*, each of a few concurrent requests. The workload notes in a `Round`
what it has sent and what it was told. `Reference.check` then compares the chat before and after.

Every text is a *word* that occurs nowhere else, so a search finds it in any format. Its second
letter tells whether it is a question, an answer, a call, a result, or a *note*, which the app
appends without a turn. `call_reference.py` has the rules of tool calls.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal

Json = dict[str, Any]
Kind = Literal["q", "a", "c", "r", "n"]
TurnRule = Literal["PAGE", "ENDING", "WINDOW", "FENCE", "ERASED", "ONCE", "STATUS"]
StartRule = Literal["TWICE", "DUPLICATE", "UNAPPROVED", "INCOMPLETE", "EFFECTS"]
Rule = TurnRule | StartRule | Literal["RESULT", "CANCELLED", "LATE", "WAITING"]

FINAL = "completed", "length", "stopped"
"""The endings after which only a regeneration asks the model again."""

BROKEN = "failed", "abandoned", "step_limit"
"""The endings that a retry may replace."""

CANCELLED = "It was cancelled."

_WORD = re.compile(r"z[qacrn]\d+x")


class Broken(AssertionError):
    """A rule is broken. The message begins with its name."""


def require(condition: object, rule: Rule, sentence: str) -> None:
    if not condition:
        raise Broken(f"{rule}: {sentence}")


def words_in(value: object) -> list[str]:
    return _WORD.findall(json.dumps(value))


def of_kind(words: Iterable[str], kinds: str) -> list[str]:
    return [word for word in words if word[1] in kinds]


@dataclass(frozen=True, slots=True)
class ToolPart:
    """A call, a result, or both, as in a UI message."""

    id: str
    call: str = ""
    """The call's word."""
    result: str = ""
    """The result's word. If no tool has returned it: `cancelled`, `unknown` or `not run`."""

    @classmethod
    def parse(cls, part: Json) -> ToolPart | None:
        if part["type"] == "tool_call":
            return cls(part["tool_call_id"], call=part["name"])
        if part["type"] == "tool_use":
            return cls(part["id"], call=part["name"])
        if part["type"] == "tool_result":
            return cls(part.get("tool_call_id") or part["tool_use_id"], result=_result_in(part))
        if "toolCallId" in part:
            result = _result_in(part) if part["state"].startswith("output-") else ""
            return cls(part["toolCallId"], part["type"].removeprefix("tool-"), result)
        return None


@dataclass(frozen=True, slots=True)
class Message:
    seq: int
    parent: int
    words: tuple[str, ...]
    tool_parts: tuple[ToolPart, ...]
    turn: str | None
    joined: str | None
    regeneration: str | None
    ending: str | None
    is_unfinished: bool
    is_erased: bool
    is_hidden: bool
    stored: Json = field(compare=False)

    @classmethod
    def parse(cls, stored: Json) -> Message:
        seq, marks = stored["seq"], stored.get("metadata", {})
        return cls(
            seq,
            stored.get("parent", seq - 1),
            tuple(words_in(stored["parts"])),
            tuple(filter(None, map(ToolPart.parse, stored["parts"]))),
            marks.get("turn"),
            marks.get("joined"),
            marks.get("regenerate"),
            marks.get("ending"),
            "unfinished" in marks,
            "erased" in stored,
            "hidden" in stored,
            stored,
        )


@dataclass(frozen=True)
class Snapshot:
    """A chat between two rounds."""

    messages: tuple[Message, ...] = ()
    """All branches, by seq."""
    head: int = 0
    state: str = ""
    """The state of the newest turn."""
    version: int = 0
    turn_seq: int = 0
    """The newest message of the newest turn."""

    @cached_property
    def page(self) -> list[Message]:
        return self.path(self.head)

    @cached_property
    def questions(self) -> dict[str, int]:
        """The seq of each question on the page."""
        return {word: each.seq for each in self.page for word in of_kind(each.words, "q")}

    @cached_property
    def added(self) -> dict[str, int]:
        """The seq of each question and note on the page."""
        return {word: each.seq for each in self.page for word in of_kind(each.words, "qn")}

    @property
    def broken_turn(self) -> str | None:
        """The turn whose broken answer ends the page, if any."""
        return self.page[-1].turn if self.page and self.page[-1].ending in BROKEN else None

    def path(self, seq: int) -> list[Message]:
        path = []
        while seq:
            path.append(self.messages[seq - 1])
            seq = path[-1].parent
        return path[::-1]

    def seqs_of(self, word: str) -> list[int]:
        return [each.seq for each in self.messages if word in each.words]

    def __str__(self) -> str:
        lines = [f"head {self.head}, {self.state}"]
        for each in self.messages:
            flags = {"unfinished": each.is_unfinished, "erased": each.is_erased}
            notes = [each.turn, each.ending, *[name for name in flags if flags[name]]]
            notes += ["hidden"] * each.is_hidden
            notes += [f"{part.id}: {part.result or 'open'}" for part in each.tool_parts]
            lines.append(
                f"{each.seq} < {each.parent}: {' '.join(each.words)} {[*filter(None, notes)]}"
            )
        return "\n".join(lines)


@dataclass(eq=False)
class Writer:
    """One token, from the moment at which the node has given it a turn."""

    token: str
    question: str
    first_seq: int
    seq: int
    """Its newest message that a response has named."""
    regeneration: str = ""
    read: frozenset[str] = frozenset()
    """The words of its newest window."""
    results: list[str] = field(default_factory=list)
    """The results that it has stored while it was running."""
    fence: int | None = None
    """The chat's last seq when its turn was certainly over."""
    may_be_stopped: bool = False
    has_taken_over: bool = False
    is_withdrawn: bool = False
    """Whether a clear or an erasure may have taken its messages."""


@dataclass(frozen=True, slots=True)
class Origin:
    """How a word of a model or a tool came about."""

    writer: Writer
    read: frozenset[str]
    is_late: bool
    """Whether it was made after its writer's fence."""

    @property
    def causes(self) -> set[str]:
        """The words that must precede it in every window: all that its model had read."""
        return {self.writer.question, *of_kind(self.read, "qacr")}


@dataclass
class Round:
    """What was sent and told in one round. Questions are named by their words."""

    asked: list[str] = field(default_factory=list)
    noted: list[str] = field(default_factory=list)
    edited: list[str] = field(default_factory=list)
    regenerated: list[tuple[str, str]] = field(default_factory=list)
    """Each question that was given to the model again, with the name of that regeneration."""
    interrupts: bool = False
    """Whether a user did something that may stop a turn."""
    stops_all: bool = False
    stopped: list[str] = field(default_factory=list)
    """The questions that a stop has named."""
    switches: bool = False
    cleared: int = 0
    erased: list[int] = field(default_factory=list)
    hidden: list[int] = field(default_factory=list)
    purges: bool = False
    begun: list[Writer] = field(default_factory=list)
    retried: list[str] = field(default_factory=list)
    """The stored questions that got a turn without a regeneration."""
    polled: list[Writer] = field(default_factory=list)
    """Those of `begun` whose request only waited."""
    windows: list[tuple[Writer, int, Json]] = field(default_factory=list)
    """Each window that a model got, with the seq of its draft."""
    stored: list[tuple[str, str | None]] = field(default_factory=list)
    """Each word whose write was acknowledged, with the ending of that write."""
    answered: list[tuple[str, list[str]]] = field(default_factory=list)
    """Each question whose sender got a completed answer, with the words of that answer."""
    told_stopped: list[Writer] = field(default_factory=list)
    is_unsure: bool = False
    """Whether a request had no response, and was sent again."""


class Reference:
    """Checks one chat. With `has_faults`, leaders may die at any time."""

    def __init__(self, has_faults: bool) -> None:
        self.now = Snapshot()
        self.round = Round()
        self.origins: dict[str, Origin] = {}
        self.has_strays = False
        """Whether a request without a response may still arrive."""
        self._has_faults = has_faults
        self._writers: list[Writer] = []
        self._erased: set[str] = set()
        self._stored: set[str] = set()
        """Every word that the chat has had."""
        self._exempt: set[str] = set()
        """The questions that need no ending: their user has left them behind while they waited."""
        self._regenerations: dict[str, int] = {}
        """By name, the chat's last seq when each regeneration first got its turn."""
        self.copied = 0
        """How many messages a fork has copied, without their workers."""
        self._cleared = 0
        """The last seq of a clear. On other branches, not every cleared message says `hidden`."""

    def fork(self, copy: Snapshot) -> Reference:
        forked = Reference(self._has_faults)
        forked.now, forked.origins, forked.copied = copy, self.origins, len(copy.messages)
        forked._erased, forked._cleared = set(self._erased), min(self._cleared, forked.copied)
        forked._stored = self._stored | {word for each in copy.messages for word in each.words}
        return forked

    def check(self, new: Snapshot) -> None:
        """End the round. Raises `Broken`."""
        old, self.now = self.now, new
        self.has_strays |= self.round.is_unsure
        self._writers += self.round.begun
        if self.round.purges:
            require(not new.messages, "ERASED", "a purged chat has messages")
            self._erased.update(word for each in old.messages for word in each.words)
            for writer in self._writers:
                writer.fence, writer.may_be_stopped, writer.is_withdrawn = 0, True, True
            self._writers, self.copied, self._cleared = [], 0, 0
        else:
            self._check_page(old, new)
            self._check_messages(old, new)
            self._check_responses(old, new)
            for writer, seq, window in self.round.windows:
                self._check_window(old, writer, seq, of_kind(words_in(window), "qacr"))
            self._note_removals(old, new)
            self._note_fences(old, new)
            for writer in self.round.begun:
                self._regenerations.setdefault(writer.regeneration, len(new.messages))
        self.round = Round()

    def check_end(self) -> None:
        """No worker is left and nothing is unfinished, so each turn must have had its ending."""
        now = self.now
        endings = [now.path(each.seq) for each in now.messages if each.ending or each.is_erased]
        for writer in self._writers:
            own = now.messages[writer.seq - 1]
            has_ended = any(
                own in path and (path[-1].is_erased or path[-1].turn == own.turn)
                for path in endings
            )
            require(has_ended or writer.is_withdrawn, "ENDING", f"{writer.token} has no ending")
        for each in now.messages[self.copied :]:
            for question in set(of_kind(each.words, "q")) - self._exempt:
                copies = [now.messages[seq - 1] for seq in now.seqs_of(question)]
                has_ended = any(copy in path for path in endings for copy in copies)
                require(has_ended or each.is_hidden, "ENDING", f"{question} has no ending")

    def _check_page(self, old: Snapshot, new: Snapshot) -> None:
        """Every question and note stays on the page, unless its user has removed it."""
        sent, kept = self.round, old.added
        for question in sent.asked:
            require(new.seqs_of(question) or sent.erased, "PAGE", f"{question} is not stored")
        if sent.switches or self._may_stay_on_a_visit(old):
            return
        for question in sent.edited:
            kept = {word: seq for word, seq in kept.items() if seq < old.questions.get(question, 0)}
        # A concurrent request may give the questions that wait an answer or an ending of their own.
        has_stops = sent.stops_all or sent.stopped
        is_only_change = len(sent.regenerated) == 1 and len(sent.begun) <= 1 and not has_stops
        for question, name in sent.regenerated:
            is_first = name not in self._regenerations
            if is_first and is_only_change and _has_newest_answer(old, question):
                continue
            last = self._last_question(old, question)
            # A repeat spares what came later. An erased answer no longer has its name, however.
            has_erased = any(each.is_erased for each in old.messages)
            known = len(old.messages) if has_erased else self._regenerations.get(name, 10**9)
            kept = {word: seq for word, seq in kept.items() if not last < seq <= known}
        # An erasure also takes the copies that a regeneration has made.
        erased = {word for seq in sent.erased for word in old.messages[seq - 1].words}
        expected = kept.keys() - erased
        if len(sent.edited) + len(sent.regenerated) == 0 or len(sent.asked + sent.regenerated) == 1:
            expected.update(sent.asked)
        if not (sent.edited or sent.regenerated):
            expected.update(self._steps_to_keep(old))
            # While the node visits the branch of a turn, a plain append goes there.
            if any(each.seq == old.turn_seq for each in old.page):
                expected.update(sent.noted)
        lost = sorted(expected - {word for each in new.page for word in each.words})
        require(not lost, "PAGE", f"{lost} left the page")

    def _steps_to_keep(self, old: Snapshot) -> list[str]:
        """Return the calls on the page that may have had an effect. If a retry left one behind, the
        model would make it again."""
        if self.round.erased:
            return []
        parts = [part for each in old.page for part in each.tool_parts]
        return [
            at.call for at in parts if at.call and at.result not in ("", "cancelled", "not run")
        ]

    def _may_stay_on_a_visit(self, old: Snapshot) -> bool:
        """A leader that dies while it writes to another branch leaves that branch on display."""
        if not self._has_faults:
            return False
        is_open = old.state in ("running", "waiting", "paused")
        return is_open and old.head != len(old.messages)

    def _last_question(self, old: Snapshot, question: str) -> int:
        """Return the seq of the last question that was answered together with this one."""
        if (seq := old.questions.get(question)) is None:
            return 0
        answer = next((each for each in old.page if each.seq > seq and each.ending), None)
        earlier = [id_of(word) for word, at in old.questions.items() if at <= seq]
        if answer is None or answer.turn not in earlier or not answer.words:
            return seq
        read = self.origins[answer.words[0]].read
        # A model may have read a question that then got a turn of its own.
        later_turns = {each.turn for each in old.page if each.seq > answer.seq} - {answer.turn}
        read = frozenset(word for word in read if id_of(word) not in later_turns)
        together = [at for word, at in old.questions.items() if word in read and at < answer.seq]
        return max(together) if question in read else seq

    def _check_messages(self, old: Snapshot, new: Snapshot) -> None:
        for before, after in zip(old.messages, new.messages, strict=False):
            if before.ending and not after.is_erased:
                require(after.ending == before.ending, "ENDING", f"{after.seq} has another ending")
                # A UI message gets the results of tools that were running.
                is_same = of_kind(after.words, "ac") == of_kind(before.words, "ac")
                is_same |= before.ending == "stopped"
                require(is_same, "FENCE", f"{after.seq} has changed after its ending")
            require(after.is_erased or not before.is_erased, "ERASED", f"{after.seq} is back")
        for each in new.messages:
            if each in old.messages[each.seq - 1 : each.seq]:
                continue
            earlier = new.path(each.parent)
            ended = [at.seq for at in earlier if at.ending and at.turn and at.turn == each.turn]
            require(not ended, "ENDING", f"{each.seq} follows the ending {ended} of its turn")
            said = Counter(of_kind([word for at in (*earlier, each) for word in at.words], "qacrn"))
            for word in each.words:
                require(said[word] <= 1, "ONCE", f"{word} is on a branch twice")
                require(word not in self._erased, "ERASED", f"{word} is back")
                origin = self.origins.get(word)
                # An edit or a retry may copy a word that was handed in.
                if origin is not None and origin.is_late and word not in self._stored:
                    # Only a tool that was running may still put its result in its own place.
                    # After a clear or an erasure, that place is made later.
                    has_place = each.seq <= (origin.writer.fence or 0) or origin.writer.is_withdrawn
                    is_handed_in = word[1] == "r" and has_place
                    require(is_handed_in, "FENCE", f"{word} came after its turn was over")
            self._stored.update(each.words)

    def _check_responses(self, old: Snapshot, new: Snapshot) -> None:
        sent = self.round
        for word, ending in sent.stored:
            found = [new.messages[seq - 1] for seq in new.seqs_of(word)]
            # `CallReference` knows whether a result's call was erased.
            may_be_dropped = sent.erased or (word[1] == "r" and self._erased)
            require(found or may_be_dropped, "ONCE", f"{word} was acknowledged, but is not stored")
            has_ending = not (found and ending) or found[-1].ending == ending
            require(has_ending, "ENDING", f"{word} is not stored as {ending}")
        for question, words in sent.answered:
            has_read = all(question in self.origins[word].read for word in words)
            is_withdrawn = question in self._erased or any(each.is_erased for each in new.messages)
            require(has_read or is_withdrawn, "WINDOW", f"{words} is no answer to {question}")
        if not (sent.switches or sent.regenerated or self._may_stay_on_a_visit(old)):
            for question in sent.retried:
                final = [
                    each.seq
                    for each in old.page
                    if each.ending in FINAL and each.turn == id_of(question)
                ]
                require(not final, "ENDING", f"{question} is answered again after {final}")

    def _check_window(self, old: Snapshot, writer: Writer, seq: int, words: list[str]) -> None:
        """A model reads its own branch in order, ending in a question or a tool step."""
        new, about = self.now, f"the window {words} of {writer.token}"
        hidden = {word for each in old.messages if each.is_hidden for word in each.words}
        gone = (self._erased | hidden).intersection(of_kind(words, "qar"))
        require(not gone, "ERASED", f"{about} has {sorted(gone)}")
        if self.round.cleared or self.round.erased or self.round.hidden:
            return
        require(words and words[-1][1] in "qcr", "WINDOW", f"{about} ends in an answer")
        path = [each for each in new.path(seq) if not each.is_hidden and each.seq > self._cleared]
        asked = of_kind([word for each in path for word in each.words], "q")
        stored = {word for each in path for word in each.words}
        # A takeover's draft may stand before the questions that wait, for the next turn to answer.
        while writer.has_taken_over and asked and asked[-1] not in (*words, writer.question):
            asked.pop()
        needed = {*asked, *stored.intersection(writer.results)}
        require(needed <= {*words}, "WINDOW", f"{about} lacks {sorted(needed - {*words})}")
        require(
            writer.question in words or writer.is_withdrawn, "WINDOW", f"{about} has no question"
        )
        for position, word in enumerate(words):
            # If its call was erased, a result goes to an earlier call with the same id.
            if word[1] != "q" and not (word[1] == "r" and self.origins[word].writer.is_withdrawn):
                early = self.origins[word].causes.intersection(words[position:])
                require(not early, "WINDOW", f"{about} has {word} before {sorted(early)}")
            if word[1] == "q":
                is_own = any(new.messages[seq - 1] in new.path(at) for at in new.seqs_of(word))
                require(is_own or word in stored, "WINDOW", f"{about} has {word} of another branch")
            elif word[1] == "a":
                unread = set(of_kind(words[:position], "q")) - self.origins[word].read
                require(not unread, "WINDOW", f"{about} has {word} after {sorted(unread)}")

    def _note_removals(self, old: Snapshot, new: Snapshot) -> None:
        sent = self.round
        self._cleared = sent.cleared or self._cleared
        for seq in sent.erased:
            require(new.messages[seq - 1].is_erased, "ERASED", f"{seq} is still there")
            # A writer that was revived has a second copy of its text.
            self._erased.update(at for at in old.messages[seq - 1].words if not new.seqs_of(at))
        for writer in self._writers:
            writer.is_withdrawn |= bool(sent.cleared or sent.erased or sent.hidden)
        for question in [*sent.asked, *old.questions]:
            if question not in new.questions or sent.erased or sent.cleared or sent.hidden:
                self._exempt.add(question)

    def _note_fences(self, old: Snapshot, new: Snapshot) -> None:
        sent, page = self.round, {each.seq for each in old.page}
        for writer in self._writers:
            others = [each for each in sent.begun if each is not writer]
            is_left = bool(sent.asked) and (writer.seq not in page or sent.switches)
            writer.may_be_stopped |= sent.interrupts or is_left or bool(others) or self.has_strays
            if writer.fence is not None or writer in sent.begun:
                continue
            own = [*old.seqs_of(writer.question), writer.seq]
            is_withdrawn = writer.seq <= sent.cleared or any(seq in own for seq in sent.erased)
            is_named = writer.question in sent.stopped and old.state == "running"
            if others or sent.stops_all or is_named or is_withdrawn:
                writer.fence = len(new.messages)
        for writer in sent.told_stopped:
            is_lost = any(each.ending == "abandoned" for each in new.messages[writer.seq - 1 :])
            require(writer.may_be_stopped or is_lost, "FENCE", f"nobody stopped {writer.token}")


def _has_newest_answer(now: Snapshot, question: str) -> bool:
    """Whether a turn began with this question, and no other turn follows it on the page."""
    if not 0 < (seq := now.questions.get(question, 0)) < now.turn_seq:
        return False
    return {each.turn for each in now.page if each.seq > seq and each.turn} == {id_of(question)}


def _result_in(part: Json) -> str:
    """Judges a result by the text that the model reads."""
    text = json.dumps(part)
    if returned := of_kind(words_in(part), "r"):
        return returned[0]
    if CANCELLED in text:
        return "cancelled"
    return "unknown" if "is unknown" in text else "not run"


def id_of(question: str) -> str:
    """A question's id. It outlives an erasure, so it is not the word itself."""
    return f"id-{question[2:-1]}"
