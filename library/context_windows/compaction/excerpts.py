"""Makes the lines that stand for evicted messages in a gap note.

    assistant: … Which medicines do you take?      # the end of a message to which a user replied
    user (Ana): Warfarin.                          # a user's message, word for word
    assistant called: pay {"amount":900} (failed)  # a tool call

Invariants: a line has text of one message only, so erasing the message removes it; no line has
text from a tool's result; the cost of a line is never less than its tokens.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from context_windows.compaction.list_builder import CountText, is_counted_by_server
from context_windows.compaction.user_requests import Typed, denied_calls, speaker_name
from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import (
    APPROVAL_REQUEST,
    CALL,
    CALL_AND_RESULT,
    HOSTED,
    MEDIA,
    TEXT,
    PartInfo,
    has_failed,
    stored_output,
    without_thoughts,
)
from context_windows.messages.shapes import as_text
from context_windows.window.items import MessageItem
from context_windows.window.list_entries import (
    ASKED,
    CALLED,
    ELLIPSIS_TOKENS,
    SAID,
    ListEntry,
    token_bound,
)

END_CHARS_MIN, END_CHARS_MAX = 80, 320
"""The length of the excerpt of a message's end. It is longer than the minimum to include a
question, together with the choices that follow it."""
MENU_CHARS_MAX, CHOICES_MAX, CHOICE_CHARS_MAX = 2_000, 10, 70
"""A longer menu is quoted with its question, and with each choice abridged."""
ARGUMENTS_CHARS_MAX, NAME_CHARS_MAX = 100, 64
LABEL_TOKENS = 4
"""An upper bound for a role with its colon, and the end of the line. It also bounds a remark such
as "(failed)"."""

_SPACE = re.compile("[\x00-\x20\x85\u2028\u2029]+")
_SENTENCE_END = re.compile("[.!?] |[\u3002\uff01\uff1f]")
_ERROR = re.compile(r'Error: |\{\s*+"error":\s*+(?:"[^"]|\{")', re.ASCII)
_CHOICE = re.compile(r"[ *]{0,4}(?:\d\d?|[A-Za-z])[.)]", re.ASCII)
_STRING = re.compile(r'"(?>[^"\\]++|\\.)*+"?')
_LIKE_OUR_LINE = re.compile(
    r"(?<=[\n\r])(?=[ \t]*+(?:(?:user|assistant)(?::| \(| called)|\[End of excerpts))", re.I | re.A
)


def count_excerpt(part: Mapping[str, Any], info: PartInfo, role: str, count: CountText) -> int:
    """Count the excerpt of a model's text or tool call, so that a replica needs no tokenizer for
    it. Returns 0 for other parts."""
    if role != "assistant" or info.kind not in (TEXT, CALL):
        return 0
    return count(" " + (_end_of(part["text"]) if info.kind == TEXT else _call_text(part, info)))


def quote(texts: Sequence[Typed], question_seq: int) -> ListEntry:
    """Return the line for the texts of one user message, which replied to message
    `question_seq`."""
    item = texts[0].item
    label, cost = _label(item)
    if any(info.kind == MEDIA for info in item.parts):
        label, cost = f"{label} (with a file)", cost + 2 * LABEL_TOKENS
    # A pasted dialogue must not pass for lines of other speakers.
    text, escapes = _LIKE_OUR_LINE.subn("> ", "\n".join([each.text for each in texts]))
    cost += 2 * escapes + sum([_bound(item, each.part, each.text) + 1 for each in texts])
    return ListEntry(
        item.seq, SAID, f"{label} {text}", ELLIPSIS_TOKENS, cost, question_seq, is_note=True
    )


def last_text(item: MessageItem) -> int | None:
    """Return the position of the last text part that is not blank, or None."""
    texts = [at for at, info in enumerate(item.parts) if info.kind == TEXT and not info.blank]
    return max(texts, default=None)


def ending(item: MessageItem, question_seq: int, count: CountText | None) -> ListEntry:
    """Return the line with the end of a message, which must have text."""
    at = last_text(item)
    assert at is not None
    part = msgspec.json.decode(item.original)["parts"][at]
    (label, cost), text = _label(item), _end_of(part["text"])
    cost += _cost(item, at, part, text, count)
    return ListEntry(
        item.seq, ASKED, f"{label} {text}", ELLIPSIS_TOKENS, cost, question_seq, is_note=True
    )


def is_call(info: PartInfo) -> bool:
    """Whether the part calls a tool of the app or of the provider."""
    is_hosted = info.kind == HOSTED and not info.type.endswith("_result")
    return is_hosted or (info.kind in (CALL, CALL_AND_RESULT) and info.type != APPROVAL_REQUEST)


def calls(
    item: MessageItem,
    positions: Iterable[int],
    remarks: Mapping[str, str],
    request_seq: int,
    count: CountText | None,
) -> Iterator[ListEntry]:
    """Yield a line for each tool call at these positions. For `remarks`, see `outcomes`."""
    parts = msgspec.json.decode(item.original)["parts"]
    for at in positions:
        info = item.parts[at]
        remark = "" if info.kind == HOSTED else remarks.get(info.call_id, " (no result)")
        text = _call_text(parts[at], info)
        cost = _cost(item, at, parts[at], text, count) + 1 + LABEL_TOKENS * (2 if remark else 1)
        line = f"assistant called: {text}{remark}"
        yield ListEntry(item.seq, CALLED, line, ELLIPSIS_TOKENS, cost, request_seq, is_note=True)


def outcomes(step: Iterable[MessageItem]) -> dict[str, str]:
    """Return a remark for each call of a step that has ended, by call id. Without one, a call that
    failed would read as done."""
    remarks, approved_calls = {}, {}
    for item in step:
        has_error = any(info.fixed for info in item.parts) or b"rror" in item.original
        parts = msgspec.json.decode(item.original)["parts"] if has_error else ()
        for at, info in enumerate(item.parts):
            if info.type == APPROVAL_REQUEST:
                approved_calls[info.call_id] = info.name
            elif info.ended:
                remarks[info.call_id] = " (failed)" if has_error and _is_error(parts[at]) else ""
        remarks |= {approved_calls.get(id, id): " (denied)" for id in denied_calls(item)}
    return remarks


def _is_error(part: Mapping[str, Any]) -> bool:
    """Some formats cannot mark a result as an error, so its beginning counts too."""
    return has_failed(part) or bool(_ERROR.match(as_text(stored_output(part))))


def _label(item: MessageItem) -> tuple[str, int]:
    name = _one_line(speaker_name(item)[:NAME_CHARS_MAX])
    named = f" ({name})" if name else ""
    return f"{item.role}{named}:", LABEL_TOKENS + token_bound(named)


def _end_of(text: str) -> str:
    whole = without_thoughts(text).rstrip(" \t\r\n")
    if SIGN in whole[-2 * MENU_CHARS_MAX :]:
        return "(a file)"
    text = _one_line(whole[-2 * END_CHARS_MAX :])
    earliest, start = max(0, len(text) - END_CHARS_MAX), len(text) - END_CHARS_MIN
    if (mark := max([text.rfind(each, earliest) for each in "?\uff1f\u061f"])) >= 0:
        ends = [found.end() for found in _SENTENCE_END.finditer(text, earliest, mark)]
        start = min(start, max(ends, default=earliest))
    elif menu := _menu(whole[-MENU_CHARS_MAX:].split("\n")):
        return f"… {menu} … {text[-END_CHARS_MIN // 2 :]}"
    if start <= END_CHARS_MIN and len(whole) <= 2 * END_CHARS_MAX:
        return text
    # Half a sentence may mean the opposite, so go back to its beginning if that is near.
    start, nearest = max(0, start), max(0, start - END_CHARS_MIN // 2)
    ends = [found.end() for found in _SENTENCE_END.finditer(text, nearest, start)]
    return "… " + text[max(ends, default=text.rfind(" ", nearest, start) + 1 or start) :]


def _menu(lines: Sequence[str]) -> str:
    """Return the last question and the beginnings of the numbered choices after it, or ""."""
    asked = max([at for at, line in enumerate(lines) if "?" in line], default=len(lines))
    choices = [line[:CHOICE_CHARS_MAX] for line in lines[asked + 1 :] if _CHOICE.match(line)]
    if not 1 < len(choices) <= CHOICES_MAX:
        return ""
    return _one_line(" … ".join([lines[asked][-END_CHARS_MIN:], *choices]))


def _call_text(part: Mapping[str, Any], info: PartInfo) -> str:
    name = str(info.name or part.get("name") or info.type)[:NAME_CHARS_MAX]
    given = part.get("input") or part.get("action") or part.get("arguments")
    arguments = as_text(given) if given else ""
    shown = arguments.partition(SIGN)[0]
    is_whole = shown == arguments
    # Long strings give way first, so that the numbers and flags behind them stay.
    for chars_max in (ARGUMENTS_CHARS_MAX * 3 // 4, ARGUMENTS_CHARS_MAX // 3):
        if len(shown) > ARGUMENTS_CHARS_MAX:
            shown = _STRING.sub(partial(_abridged, chars_max), shown, count=ARGUMENTS_CHARS_MAX)
    if len(shown) > ARGUMENTS_CHARS_MAX:
        shown, is_whole = shown[:ARGUMENTS_CHARS_MAX].rstrip("0123456789."), False
    return _one_line(f"{name} {shown}{'' if is_whole else '…'}")


def _abridged(chars_max: int, string: re.Match[str]) -> str:
    text, half = string[0], chars_max // 2
    return text if len(text) <= chars_max else f"{text[:half]}…{text[1 - half :]}"


def _one_line(text: str) -> str:
    return _SPACE.sub(" ", text).strip(" ")


def _cost(
    item: MessageItem, at: int, part: Mapping[str, Any], text: str, count: CountText | None
) -> int:
    """Return the tokens of the excerpt `text` of a part, or an upper bound if it was not
    counted."""
    info = item.parts[at]
    stored = 0 if info.kind == CALL_AND_RESULT else info.output_tokens
    counted = count_excerpt(part, info, item.role, count) if count else stored
    return counted if counted and item.counts is None else _bound(item, at, text) + LABEL_TOKENS


def _bound(item: MessageItem, at: int, text: str) -> int:
    """Return an upper bound for the tokens of a text that is taken from the part at `at`."""
    info = item.parts[at]
    tokens = info.tokens - (info.output_tokens if info.kind == CALL_AND_RESULT else 0)
    # A client's count may be too low, and a provider's summary sets earlier counts to 0.
    is_trusted = tokens and info.kind != HOSTED and (item.counts or is_counted_by_server(item))
    return min(token_bound(text), tokens) if is_trusted else token_bound(text)
