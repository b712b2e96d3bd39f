"""Adds a chat's blank messages back into its window.

A blank message has nothing for the model to read, such as an empty answer or a note that the user
approved a tool call. Windows leave these out, but agent frameworks need them.
"""

from collections.abc import Iterable

from contextstore.async_store import AsyncContext
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window

PAGE = 500
ERASED_TEXT = "[erased]"
_SECOND_RESULT = ("replaced", "append")
"""The `(state, reason)` pair in `Window.explanation` that means: this tool result was left out
because the same tool call has a newer result."""


def blank_seqs(window: Window) -> list[int]:
    """Return the seqs of the empty messages and superseded tool results that come after the last
    message removed by compaction. The window omits these, but agent frameworks need some of them.

    `window` must have been fetched with `explain=True`.
    """
    cut = _last_lost_seq(window)
    return [
        seq
        for each in window.explanation
        if each["state"] == "blank" or (each["state"], each.get("reason")) == _SECOND_RESULT
        if each["from_seq"] > cut
        for seq in range(each["from_seq"], each["to_seq"] + 1)
    ]


def _last_lost_seq(window: Window) -> int:
    """Return the seq of the newest message that was dropped or summarized to make the window fit,
    or 0 if there is none."""
    lost = ("evicted", "recalled", "summarized", "unknown")
    return max((each["to_seq"] for each in window.explanation if each["state"] in lost), default=0)


async def with_blanks(chat: AsyncContext, window: Window) -> list[JsonObject]:
    """Return the window's messages, plus those that were left out for having nothing for the model
    to read.

    An example is a user's approval of a tool call, which the agent framework still needs. Read
    `window` with `chat.window("parts", explain=True)`.
    """
    blanks = [each for each in await read(chat, blank_seqs(window)) if each["role"] != "tool"]
    messages = []
    for message in with_notes(window):
        while blanks and blanks[0]["seq"] < (message["seq"] or 0):
            messages.append(blanks.pop(0))
        messages.append(message)
    return messages + blanks


def with_notes(window: Window) -> list[JsonObject]:
    """Return the window's messages, with a placeholder wherever an answer has lost its question,
    for example to an erasure. Claude and Gemini reject an answer with no user message before it.

    Fetch `window` with `explain=True`, in Context Store's own message format ("parts").
    """
    erased = [
        each["from_seq"]
        for each in window.explanation
        if each.get("reason") == "erasure" or each["state"] == "hidden"
    ]
    messages: list[JsonObject] = []
    speaker, last_seq = "assistant", 0
    for message in window.messages:
        seq = message["seq"] or last_seq
        if message["role"] == speaker == "assistant" and any(last_seq < at < seq for at in erased):
            parts = [{"type": "text", "text": ERASED_TEXT}]
            messages.append({"seq": None, "role": "user", "parts": parts, "metadata": {}})
        messages.append(message)
        if message["role"] not in ("system", "developer"):
            speaker, last_seq = message["role"], seq
    return messages


async def read(chat: AsyncContext, seqs: Iterable[int]) -> list[JsonObject]:
    """Read the messages with these seqs in order, a page at a time. Erased messages are skipped."""
    wanted = sorted(seqs)
    found: list[JsonObject] = []
    while wanted:
        near = {seq for seq in wanted if seq < wanted[0] + PAGE}
        page = await chat.page(after_seq=wanted[0] - 1, limit=max(near) - wanted[0] + 1)
        found += [each for each in page.messages if each["seq"] in near and not each.get("erased")]
        del wanted[: len(near)]
    return found
