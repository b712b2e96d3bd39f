"""Checks an import against its file, without the readers' knowledge of any one app."""

import json
import re
from collections.abc import Iterator
from typing import Any

from context_windows.readers.files import Conversation
from context_windows.readers.rows import stored_form

_AUTHORS = {"user": "user", "human": "user"} | dict.fromkeys(
    ("assistant", "gemini", "model", "ai"), "assistant"
)
_HOLDERS = "content", "text", "parts"


def check_nothing_is_lost(given: Any, chat: Conversation) -> None:
    """Each text that `given` has under an author must be in the history, under that author and
    behind its parents' texts, unless the import reports something as left out."""
    history = [stored_form(each) for each in chat.messages]
    lost, places = [], []
    for author, text in dict.fromkeys(_said(given, None)):
        own = [at for at, each in enumerate(history) if each["role"] in _roles(author)]
        found = [at for at in own if _words(text) <= _words(json.dumps(history[at]["parts"]))]
        places += found[:1] if len(found) == 1 else []
        lost += [] if found else [(author, text)]
    assert len(lost) <= sum(chat.left_out.values()), lost
    is_tree = any("parent" in each for each in history)
    assert places == sorted(places) or is_tree or any("order" in each for each in chat.notes)


def _said(value: Any, author: str | None) -> Iterator[tuple[str, str]]:
    if isinstance(value, str) and author and not value.lstrip().startswith("<"):
        yield author, value
    elif isinstance(value, list):
        for each in value:
            yield from _said(each, author)
    elif isinstance(value, dict):
        names = [value.get(key) for key in ("role", "sender", "type")]
        names.append((value.get("author") or {}).get("role"))
        if "isCreatedByUser" in value:
            names.append("user" if value["isCreatedByUser"] else "assistant")
        author = next((_AUTHORS[each] for each in map(str, names) if each in _AUTHORS), author)
        for key, each in value.items():
            if key == "text" and isinstance(value.get("content"), list):
                continue  # Apps repeat the content there, for their older versions.
            yield from _said(each, author if key in _HOLDERS else None)


def _roles(author: str) -> set[str]:
    """Apps store the results of tools under either author."""
    return {author, "tool"}


def _words(text: str) -> set[str]:
    return set(
        re.findall(r"(?<![\\\w])[A-Za-z]{2,}\b", re.sub(r"\\[nrt]|\\u....|[^\0-~]", " ", text))
    )
