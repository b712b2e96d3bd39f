"""Keeps the preview, which labels a chat in lists: the start of its first question."""

import re
from collections.abc import Iterable

import msgspec

from context_node.state.messages.texts import said_text
from context_node.state.shard.context import ContextMeta, Preview
from context_windows.compaction import previous_rules
from context_windows.messages.audience import is_for_page
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import Item, MessageItem

PREVIEW_CHARS_MAX = 100
_PREVIEW_READ_CHARS_MAX = 4_096
"""How many characters of a chat's first user message are examined to make the short preview for
lists of chats."""
_BLANKS = re.compile(r"[\s\x00-\x1f\x7f-\x9f]+")


def may_be_preview(message: PreparedMessage, body: bytes, revision: int) -> bool:
    if message.hidden:
        return previous_rules.apply_to(revision, up_to=5)
    return revision <= 5 or _is_for_page(body)


def note_question(meta: ContextMeta, seq: int, body: bytes) -> None:
    """Use the start of a user message as the preview that labels the chat in lists. Only the first
    user message with text, or an edit of that message, sets the preview."""
    tree, former = meta.tree, meta.history.preview.seq
    if 0 < former < seq and not (tree.parents and tree.parent(seq) == tree.parent(former)):
        return
    said = said_text(msgspec.json.decode(body)["parts"])
    text = _BLANKS.sub(" ", said[:_PREVIEW_READ_CHARS_MAX]).strip()
    if len(text) > PREVIEW_CHARS_MAX:
        text = text[: PREVIEW_CHARS_MAX - 1].rstrip() + "…"
    if text or former == seq:
        meta.history.preview = Preview(text, seq if text else 0)


def note_switch(meta: ContextMeta, items: Iterable[Item], revision: int) -> None:
    """After a switch to another form of the first question, take the preview from that form, if
    the window has it."""
    tree, former = meta.tree, meta.history.preview.seq
    if revision <= 5 or not former or former in meta.chosen_branch:
        return
    questions = (item for item in items if type(item) is MessageItem and item.role == "user")
    first = next((item for item in questions if _is_for_page(item.original)), None)
    if first is not None and tree.parent(first.seq) == tree.parent(former):
        note_question(meta, first.seq, first.original)


def _is_for_page(body: bytes) -> bool:
    return b'"audience"' not in body or is_for_page(msgspec.json.decode(body))
