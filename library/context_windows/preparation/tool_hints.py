"""Tells a model that has the history tools how to get back what its window leaves out.

    [... 5200 characters of message seq 12 omitted ...]    # in the window
    [... 5200 characters omitted; read_message(seq=12)]    # in a request with these tools

The hints are added just before a window is written, so they change neither compaction nor a stored
window. The first list or gap note gets `LIST_HINT`, whose tokens are counted with the tools. A
marker was counted with `COSTLY_SEQ` in place of its number. With every tokenizer, that leaves room
for its hint in the first million messages.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from context_windows.formats.writing.preamble import definitions
from context_windows.messages.cuts import CUT_TEXT, HINTED_CUT_TEXT
from context_windows.messages.parts import HINTED_PLACEHOLDER_TEXT, PLACEHOLDER_TEXT
from context_windows.window.items import Item, MessageItem
from context_windows.window.list_entries import is_first_list
from context_windows.window.synthetic_items import ListItem

SEARCH, READ = "search_history", "read_message"

LIST_HINT = f"\n[Older messages are not shown. To answer a question about them, call {SEARCH}]"


def has_history_tools(tools: bytes) -> bool:
    """Whether these tool definitions (as JSON) include both history tools. An app's own tool with
    the name `read_message` is told apart by its parameters."""
    if READ.encode() not in tools:
        return False
    schemas = {
        each["name"]: each["parameters"].get("properties")
        for each in definitions(msgspec.json.decode(tools))
        if "parameters" in each and "type" not in each
    }
    return SEARCH in schemas and isinstance(schemas.get(READ), dict) and "seq" in schemas[READ]


def with_hints(items: Sequence[Item], tools: bytes) -> Sequence[Item]:
    """Return a window's items as they are sent in a request with these tool definitions."""
    if READ.encode() not in tools:
        return items
    hinted = [_with_hint(item) for item in items]
    return hinted if hinted != list(items) and has_history_tools(tools) else items


def _with_hint(item: Item) -> Item:
    if type(item) is ListItem and is_first_list(item.entries):
        message = msgspec.json.decode(item.body)
        message["parts"][0]["text"] += LIST_HINT
        return replace(item, body=msgspec.json.encode(message))
    if type(item) is not MessageItem or not item.is_changed():
        return item
    body, seq = item.body, item.seq
    for marker, hinted in (
        (f" of message seq {seq}{CUT_TEXT}", f"{HINTED_CUT_TEXT}{seq})]"),
        (PLACEHOLDER_TEXT.format(seq), HINTED_PLACEHOLDER_TEXT.format(seq)),
    ):
        # If the message itself has such a text, ours cannot be told from it, so both stay.
        if marker.encode() not in item.original:
            body = body.replace(marker.encode(), hinted.encode())
    return item if body == item.body else replace(item, body=body)
