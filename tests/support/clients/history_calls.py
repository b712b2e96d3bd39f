"""A history and calls of the clients' two tools, for the tests of both clients."""

from typing import Any

from contextstore import Context

ROWS = "".join(f"row {number} 🚚 ok\n" for number in range(1000))
LOG = f"{ROWS}Parcel (P-77) is in Évora.\n{ROWS}"
PICTURE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
_CALL = {"type": "tool_use", "id": "c1", "name": "track", "input": {"id": "P-77"}}
START: list[dict[str, Any]] = [
    {"role": "user", "content": [{"type": "text", "text": "Where is my parcel?"}, PICTURE]},
    {"role": "assistant", "content": [_CALL]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1", "content": LOG}]},
]
"""The first three messages of the history."""

MISTAKES: list[tuple[str, Any, str]] = [
    ("read_message", {"seq": 4}, "#4 was erased"),
    ("read_message", {"seq": 5}, "no message #5"),
    ("read_message", {"seq": 7}, "no message #7"),
    ("read_message", {"seq": 0}, "no message #0"),
    ("read_message", {"seq": 99}, "no message #99"),
    ("read_message", {"seq": 1, "offset": 99}, "only 31 characters"),
    ("read_message", {"seq": 1, "find": "a.*[b"}, "is not in message #1"),
    ("read_message", {"seq": -1}, "`seq` must be a whole number"),
    ("read_message", {"seq": 1, "offset": 1.5}, "`offset` must be a whole number"),
    ("read_message", {}, "`seq` must be a whole number"),
    ("read_message", '{"seq": ', "must be a JSON object"),
    ("search_history", [], "must be a JSON object"),
    ("search_history", {"query": " "}, "`query` must be a text"),
    ("dream", {}, "no tool with this name"),
    ("remember", {}, "`text` must be"),
    ("forget", {"id": 1}, "Memory is off"),
]
"""The name, the input, and a part of the result."""


def fill(chat: Context) -> None:
    """Message 3 is a long result, 4 is erased, 5 is on a branch that was left, 7 is hidden."""
    chat.append(
        *START,
        {"role": "assistant", "content": "Your PIN is secret."},
        {"role": "user", "content": "Another secret."},
        format="anthropic",
    )
    chat.append({"role": "user", "content": "Thanks."}, replaces=5)
    chat.append({"role": "user", "content": "A third secret."}, {"role": "user", "content": "Bye."})
    chat.erase_message(4)
    chat.hide(7)
