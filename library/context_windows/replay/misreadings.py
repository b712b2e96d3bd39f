"""Counts the places where a window makes the conversation read otherwise than it went.

Only the text that the model gets is read, so the counts mean the same for every trimming method.
"""

from collections.abc import Sequence
from typing import NamedTuple

from context_windows.messages.parts import CALL, TEXT, without_thoughts
from context_windows.replay.contents import Contents
from context_windows.replay.needs import normalized
from context_windows.window.items import Item, MessageItem

END_CHARS = 30
"""A question counts as present if a window has this many of its last characters."""
REPLY_WORDS_MAX = 7
"""A longer message is taken to mean something without the question before it."""


class Misreadings(NamedTuple):
    bare_replies: int = 0
    """The user's short replies that lack the question with which the model's message ended."""
    bare_reports: int = 0
    """The model's answers that have lost all calls of their turn, without any sign of it."""


class Reader:
    """Follows a growing history, and checks windows against it."""

    def __init__(self, contents: Contents) -> None:
        self._contents = contents
        self._questions: dict[int, str] = {}
        """The end of the message to which each typed message replied, by sequence number."""
        self._reported: dict[int, dict[str, str]] = {}
        """The ids and names of the calls that led to each answer, by sequence number."""
        self._ending, self._calls = "", dict[str, str]()

    def add(self, item: Item) -> None:
        """Read the next message of the history."""
        if item.is_blank():
            return
        if item.role == "assistant":
            pieces = self._contents.of(item).pieces
            self._calls |= {each.call_id: each.name for each in pieces if each.kind == CALL}
            texts = [without_thoughts(each.text) for each in pieces if each.kind == TEXT]
            self._ending = normalized("".join(texts[-1:]))[-END_CHARS:]
            if item.is_answer() and self._calls:
                self._reported[item.seq] = dict(self._calls)
        elif self._contents.is_typed(item):
            pieces = self._contents.of(item).pieces
            is_short = sum(len(each.text.split()) for each in pieces) <= REPLY_WORDS_MAX
            is_reply = is_short and self._ending.endswith("?")
            self._questions[item.seq], self._calls = self._ending if is_reply else "", {}

    def check(self, window: Sequence[Item]) -> Misreadings:
        replies = reports = 0
        since_model, added, calls = list[str](), list[str](), set[str]()
        for item in window:
            content = self._contents.of(item)
            calls |= content.calls
            if type(item) is not MessageItem:
                added.append(content.text)
            elif item.seq in self._questions:
                ending, added = self._questions[item.seq], []
                replies += bool(ending) and not any(ending in text for text in since_model)
            elif (made := self._reported.get(item.seq)) and calls.isdisjoint(made):
                signs = "left out", *made.values()
                reports += not any(sign in text for text in added for sign in signs)
            if item.role == "assistant":
                since_model.clear()
            since_model.append(content.text)
        return Misreadings(replies, reports)
