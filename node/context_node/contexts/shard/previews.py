"""The preview of a context: the start of its first question, as a name for a chat without a title.

Invariant: the preview has text of message `preview_seq` only. So erasing that message removes it.
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from context_node.contexts.shard.context import ContextMeta
from context_node.contexts.window.items import LIVE, Item
from context_node.messages.texts import said_text

PREVIEW_CHARS_MAX: Final = 100

_READ_CHARS_MAX: Final = 4_096
"""How much of a text is looked at."""

_BLANKS: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]+")


def note_question(meta: ContextMeta, seq: int, body: bytes) -> None:
    """Take the preview from this user message, if there is none or if the message is an edit of
    the one that gave it. A message without text gives none."""
    tree, former = meta.tree, meta.preview_seq
    if former not in (0, seq) and not (tree.parents and tree.parent(seq) == tree.parent(former)):
        return
    said = said_text(msgspec.json.decode(body)["parts"])
    text = _BLANKS.sub(" ", said[:_READ_CHARS_MAX]).strip()
    if len(text) > PREVIEW_CHARS_MAX:
        text = text[: PREVIEW_CHARS_MAX - 1].rstrip() + "…"
    if text or former == seq:
        meta.preview, meta.preview_seq = text, seq if text else 0


def find_question(meta: ContextMeta, items: Iterable[Item]) -> None:
    """Take the preview from the first question in a window, if the context has none."""
    for item in items:
        if item.kind == LIVE and item.role == "user" and not meta.preview_seq:
            note_question(meta, item.seq, item.original)


def forget(meta: ContextMeta, seq: int) -> None:
    """Remove the preview if message `seq` gave it. The next question gives a new one."""
    if meta.preview_seq == seq:
        meta.preview, meta.preview_seq = "", 0
