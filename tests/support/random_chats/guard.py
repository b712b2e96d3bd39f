"""The app's guard in a random chat, and the rules of what it gets and what its model reads."""

from typing import TYPE_CHECKING, Literal

from support.random_chats.rounds import Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import Json, of_kind, words_in, words_in_window

if TYPE_CHECKING:
    from support.random_chats.chats import RandomChat


class Guard:
    def __init__(self, chat: RandomChat) -> None:
        self._chat = chat
        self.own: set[str] = set()
        """The questions that the app has appended in nobody's name."""
        self._passed: set[str] = set()
        self._refused: set[str] = set()
        """It refuses a question again each time that it gets it."""

    def begin_afresh(self) -> None:
        self.share = self._chat.random.choice((0, 0, 0.5, 1, 1))
        """How many of a chat's questions are asked with a guard."""

    def judge(self, listed: Json) -> Literal["pass", "reject", "fail"]:
        """Return what the app's function does with a message that the node has listed."""
        chat, words = self._chat, words_in(listed["text"])
        is_sent = words == of_kind(words, "q") != [] and words[0] not in self.own
        require(is_sent, "GUARD", f"a check gets {words}, which no user has sent")
        (question,) = words
        if listed["check"] == "passages":
            was_asked_so = "searches" in chat.questions[question].options
            require(was_asked_so, "GUARD", f"{question} was asked without a search, but gets one")
        if chat.random.random() < 0.08:
            return "fail"
        if question in self._refused or chat.random.random() < 0.2:
            self._refused.add(question)
            return "reject"
        self._passed.update(words if listed["check"] == "guard" else ())
        return "pass"

    def check_window(self, writer: Writer, window: Json) -> None:
        """The model of a writer with a guard reads only questions that a guard has passed. Once one
        is withdrawn, `WindowReference` keeps it from all models."""
        words, summaries = words_in_window(window), self._chat.references.windows.summaries
        quoted = [word for summary in of_kind(words, "m") for word in summaries[summary]]
        unchecked = sorted({*of_kind([*words, *quoted], "q")} - self._passed - self.own)
        require(
            not unchecked, "GUARD", f"the window of {writer.token} has the unchecked {unchecked}"
        )
        self._chat.seen["guarded window"] += 1
