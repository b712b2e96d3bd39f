"""Finds the messages of a file in a context that an earlier import has created.

The old app may have replaced an answer in the meantime. The new answer, and all that follows it,
then becomes a branch.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from typing import Any, NamedTuple

from context_windows.formats.reading.sources import is_source
from context_windows.readers.attachments import without_files
from context_windows.readers.rows import stored_form

Message = dict[str, Any]


class Alignment(NamedTuple):
    seqs: list[int]
    """The seq that each message of the file has in the context, or will get. It begins with 0."""
    new: list[Message]
    """The messages to append, in order. Each that begins a branch has a `parent`."""
    edited: int
    """How many messages have other content in the context, although the chat goes on alike."""
    is_same_chat: bool
    """False if the two begin differently, or if they part at a question and no id ties them."""


def align(
    stored: Sequence[Message],
    messages: Sequence[Message],
    last_seq: int,
    noted: Container[int] = (),
    gaps: Container[int] = (),
) -> Alignment:
    """Match a file's `messages` with the `stored` ones of all branches, from their beginning.

    `noted` are the numbers, from 1, of the messages that have notes for files. An earlier import
    may have stored each such file, its note, or neither. `gaps` are the numbers of a fork's
    placeholders, which are only appended where they keep the later seqs.
    """
    children = defaultdict[int, list[Message]](list)
    for each in stored:
        if not (each["seq"] in gaps and each.get("erased")):
            children[each.get("parent", each["seq"] - 1)].append(each)
    read, ids = [*map(stored_form, messages)], {each.get("id") for each in stored}
    given = [_Given(each, number in noted) for number, each in enumerate(read, 1)]
    seqs, new, edited, taken = [0], list[Message](), 0, set[int]()
    is_same_chat = True
    first_question = next((at for at, each in enumerate(read) if each["role"] == "user"), None)
    for number, message in enumerate(read):
        parent = seqs[message.get("parent", number)]
        is_gap = number + 1 in gaps
        if is_gap and last_seq + len(new) != number:
            seqs.append(parent)
            continue
        free = [each for each in children[parent] if each["seq"] not in taken and not is_gap]
        found = next((each for each in free if _is_same(each, given[number])), None)
        found = found or next((each for each in free if each.get("erased")), None)
        is_first_question = number == first_question and "id" not in message
        later = given[number + 1 : number + 3]
        is_only_files = given[number].has_notes and not without_files(message["parts"])
        if found is None and is_only_files and any(_is_same(x, y) for x in free for y in later[:1]):
            seqs.append(parent)  # The context goes on without this message.
            continue
        if found is None and not is_first_question and later:
            found = next((each for each in free if _goes_on(each, later, children)), None)
            edited += found is not None
        if found is not None:
            taken.add(found["seq"])
            seqs.append(found["seq"])
            continue
        # Many chats begin with the same greeting.
        if free and message["role"] == "user" and "parent" not in message:
            is_same_chat &= any(each.get("id") in ids - {None} for each in read[:number])
        seq = last_seq + len(new) + 1
        changed = {name: value for name, value in message.items() if name != "parent"}
        if message.get("id") in ids - {None}:  # The app has changed the row itself.
            changed["id"] = f"{message['id']}{_REPLACED}{seq}"
        if 0 < message.get("copy_of", 0) <= number:
            changed["copy_of"] = seqs[message["copy_of"]]
        new.append(changed if parent == seq - 1 else {**changed, "parent": parent})
        seqs.append(seq)
    first = next(
        (at for at, each in enumerate(read, 1) if each["role"] != "system" and at not in gaps), 0
    )
    has_start = any(each["role"] != "system" for each in stored)
    return Alignment(seqs, new, edited, is_same_chat and (not has_start or seqs[first] <= last_seq))


_REPLACED = "~"
"""Separates a replaced row's id from its seq, because a context has each id only once."""


class _Given(NamedTuple):
    message: Message
    has_notes: bool


def _is_same(stored: Message, given: _Given) -> bool:
    message = given.message
    ids = stored.get("id"), stored.get("id", "").rpartition(_REPLACED)[0], None
    if stored["role"] != message["role"] or message.get("id") not in ids:
        return False
    old, new = _without_sources(stored["parts"]), _without_sources(message["parts"])
    return without_files(old) == without_files(new) if given.has_notes else old == new


def _without_sources(parts: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """An answer is the same one even if an earlier import has not kept its sources."""
    return [part for part in parts if not is_source(part)]


def _goes_on(stored: Message, later: Sequence[_Given], children: dict[int, list[Message]]) -> bool:
    """Whether one of the `later` messages of the file follows this one at the same distance."""
    return bool(later) and any(
        each.get("erased") or _is_same(each, later[0]) or _goes_on(each, later[1:], children)
        for each in children[stored["seq"]]
    )
