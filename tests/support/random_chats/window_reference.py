"""What a model must read, and must not, whatever the order of its window."""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field

from support.random_chats.rounds import Origin, Question, Round, Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import (
    Json,
    Snapshot,
    id_of,
    number_of,
    of_kind,
    question_with,
    words_in,
    words_in_window,
    words_of,
)

BUDGET = 8_192
"""The default, which every chat fits unless a provider's refusal has lowered it."""


def is_whole(window: Json) -> bool:
    """Whether nothing has left a window for lack of room, or for a summary."""
    return window["token_budget"] == BUDGET and not of_kind(words_in_window(window), "m")


@dataclass
class WindowReference:
    """Checks one chat."""

    withdrawn: set[str] = field(default_factory=set)
    """The questions and texts that a guard has taken back."""
    cleared: set[str] = field(default_factory=set)
    cleared_seq: int = 0
    ever_cleared_seq: int = 0
    """The same, but it stays when the clear is undone."""
    pinned: set[int] = field(default_factory=set)
    unpinned: set[int] = field(default_factory=set)
    """The seqs of the messages that are pinned, and of those that no longer are."""
    sent_pinned: set[str] = field(default_factory=set)
    """The words of the messages that were pinned when they were sent. No page shows that."""
    summaries: dict[str, set[str]] = field(default_factory=dict)
    """The words that each summary was made from."""
    appended: set[str] = field(default_factory=set)
    """The questions that have asked for no turn, so that any turn of their sender may read them."""
    tried: set[str] = field(default_factory=set)
    """The questions whose turns may leave out what a provider has refused."""
    may_inherit_trial: bool = False
    """Whether a failed turn may have left its trial to another."""
    is_lowered: bool = False
    """Whether a refusal has lowered the budget."""

    def fork(self, copy: Snapshot) -> WindowReference:
        forked, last_seq = deepcopy(self), len(copy.messages)
        forked.cleared_seq = min(self.cleared_seq, last_seq)
        forked.pinned = {seq for seq in self.pinned if seq <= last_seq}
        forked.unpinned = {seq for seq in self.unpinned if seq <= last_seq}
        return forked

    def note(self, old: Snapshot, new: Snapshot, sent: Round) -> None:
        """Take in a round's changes, which `RequestReference` has checked."""
        withdrawn = words_of(at for at in new.messages if at.is_withdrawn)
        self.withdrawn.update(of_kind(withdrawn, "qas"))
        withdrawn -= words_of(at for at in old.messages if at.is_withdrawn)
        shown = [
            at
            for at in new.messages
            if not (at.is_hidden or at.is_kept) and (at.turn or at.question)
        ]
        left = sorted(withdrawn & words_of(shown))
        require(not left, "RETURNED", f"the withdrawn {left} stay on another branch")
        self.appended.update(sent.appended)
        for request in sent.requests:
            if isinstance(message := request.body.get("message"), dict) and message.get("pinned"):
                self.sent_pinned.update(words_in(message["content"]))
        pinned = words_of(at for at in old.page if at.seq in self.pinned)
        for each in new.messages[len(old.messages) :]:
            # A copy keeps the pin of the message that it replaces on the page.
            is_copy = bool(each.words) and pinned.issuperset(each.words)
            is_sent_so = any(not old.seqs_of(at) for at in each.words if at in self.sent_pinned)
            if is_copy or is_sent_so:
                self.pinned.add(each.seq)
        for request in sent.requests:
            self.is_lowered |= request.kind == "write" and "token_budget" in request.told
            if request.kind == "pin":
                self.pinned.add(request.seq)
                self.unpinned.discard(request.seq)
            elif request.kind == "unpin":
                self.pinned.remove(request.seq)
                self.unpinned.add(request.seq)
            elif request.kind == "clear":
                self.cleared_seq = request.body["through"]
                self.ever_cleared_seq = max(self.ever_cleared_seq, self.cleared_seq)
                # System messages at the beginning stay, and a copy may have been made just before.
                later = words_of(at for at in new.messages[self.cleared_seq :] if not at.is_hidden)
                words = words_of(old.messages[: self.cleared_seq]) - later
                self.cleared = set(of_kind(words, "qacr"))

    def check_any(self, window: Json, old: Snapshot, new: Snapshot, about: str) -> None:
        """Check a window that was read between two snapshots, before `note` has seen the second."""
        words = words_in_window(window)
        for name, gone in {"withdrawn": self.withdrawn, "cleared": self.cleared}.items():
            back = sorted(gone.intersection(words))
            name += " beginning of an answer" * bool(back and self._is_half_cleared(new))
            require(not back, "RETURNED", f"{about} has the {name} {back}")
        stored = words_of(old.messages) | words_of(new.messages)
        erased = sorted(set(of_kind(words, "qacrns")) - stored)
        require(not erased or old is not new, "RETURNED", f"{about} has the erased {erased}")
        require(not of_kind(words, "h"), "AUDIENCE", f"{about} has a note of the staff")
        for summary in of_kind(words, "m"):
            shown = words_of(at for at in (*old.messages, *new.messages) if not at.is_hidden)
            lost = sorted(self.summaries[summary] - shown)
            require(not lost, "RETURNED", f"{about} has a summary of {lost}")
        if is_whole(window):
            twice = [word for word, count in Counter(words).items() if count > 1]
            require(not twice, "ONCE", f"{about} has {twice} twice")

    def _is_half_cleared(self, now: Snapshot) -> bool:
        """Whether a clear has ended in the middle of an answer that is withdrawn."""
        before, after = now.messages[: self.cleared_seq], now.messages[self.cleared_seq :]
        turns = {each.turn for each in before if each.is_withdrawn and each.turn}
        return any(each.is_withdrawn and each.turn in turns for each in after)

    def check_current(self, window: Json, now: Snapshot) -> None:
        """Check the window of the active branch, which was read after `note`."""
        about, words = "the chat's window", set(words_in_window(window))
        self.check_any(window, now, now, about)
        visible = [at for at in now.page if not at.is_hidden and at.seq > self.cleared_seq]
        lost = [at for at in visible if at.seq in self.pinned and not words.issuperset(at.words)]
        names = [each.stored.get("id", each.seq) for each in lost]
        require(not lost, "PINNED", f"{about} lacks the pinned {names}")
        if not now.is_busy and now.turn_seq and now.messages[now.turn_seq - 1].ending:
            require(not of_kind(words, "p"), "PASSAGES", f"{about} has them after their answer")
        if is_whole(window):
            said = of_kind(words_of(at for at in visible if not at.is_unfinished), "qans")
            lost = sorted(set(said) - words)
            require(not lost, "MISSING", f"{about} lacks {lost}")

    def check_squeezed(self, window: Json, now: Snapshot) -> None:
        """Check a window that has room for nothing but its pins and its newest exchange."""
        visible = [at for at in now.page if at.words and not at.is_hidden]
        answered = [at.seq for at in visible if at.ending == "completed"][:-1]
        earlier = [
            at
            for at in visible[1:]
            if at.seq in self.unpinned and at.seq < max(answered, default=0)
        ]
        left = sorted(words_of(earlier).intersection(words_in_window(window)))
        require(not left, "NAMED", f"{left} stay in a tiny window after their unpinning")

    def check_turn(
        self,
        writer: Writer,
        seq: int,
        window: Json,
        now: Snapshot,
        questions: dict[str, Question],
        origins: dict[str, Origin],
    ) -> None:
        """Check the window for the draft `seq`, if no other request has changed the chat since."""
        words, about = words_in_window(window), f"the window of {writer.token}"
        has_room = window["token_budget"] == BUDGET or self.is_lowered or writer.refusals
        require(has_room, "MISSING", f"{about} has the budget of another call")
        if not is_whole(window):
            return
        if writer.question in words:
            own = questions[writer.question]
            later = of_kind(words[words.index(writer.question) + 1 :], "q")
            foreign = [word for word in later if questions[word].person != own.person]
            stopped = {at.turn for at in now.messages if at.ending == "stopped"}
            kind = "stopped" if stopped.issuperset(map(id_of, foreign)) else "later"
            require(not foreign, "SENDER", f"{about} has the {kind} {foreign} of somebody else")
            new = [word for word in later if number_of(word) > writer.begun_at]
            require(writer.steers or not new, "SENDER", f"{about} is steered by {new}")
            ended = {each.turn for each in now.messages} | {*map(id_of, self.appended)}
            apart = [
                at for at in new if not own.may_share(questions[at]) and id_of(at) not in ended
            ]
            require(not apart, "SENDER", f"{about} has {apart}, which need their own turn")
        self._check_passages(writer, words, now, about)
        if writer.question not in self.tried:
            self._check_kept(seq, words, now, origins, about)

    def _check_passages(self, writer: Writer, words: list[str], now: Snapshot, about: str) -> None:
        """They stand just before their question, in each step of its answer (W10)."""
        if writer.passages:
            found = of_kind(words, "p")
            since = now.messages[writer.first_seq - 1 :]
            has_left = any(at.ending == "abandoned" or at.parent != at.seq - 1 for at in since[1:])
            has_left |= since[0].ending == "abandoned"
            about += ", whose branch has changed," * has_left
            require(writer.passages == {*found}, "PASSAGES", f"{about} has the passages {found}")
            follows = words[words.index(found[-1]) + 1 :][:1]
            require(of_kind(follows, "q"), "PASSAGES", f"{about} has them before {follows}")

    def _check_kept(
        self, seq: int, words: list[str], now: Snapshot, origins: dict[str, Origin], about: str
    ) -> None:
        """The calls of a withdrawn answer leave only with their own question."""
        if now.has_tombstones:
            return
        asked = {at.question for at in now.path(seq) if at.seq > self.cleared_seq}
        taken_back = words_of(at for at in now.messages[self.ever_cleared_seq :] if at.is_withdrawn)
        # This branch may have an earlier attempt at the answer, which has ended before those calls.
        asked -= {
            question_with(at.turn) for at in now.path(seq) if at.ending and not at.is_withdrawn
        }
        for word in of_kind(taken_back, "cr"):
            if origins[word].writer.question in asked and word not in self.cleared:
                require(word in words, "KEPT", f"{about} lacks {word} of a withdrawn answer")
