"""Decides when a window gets and loses the labels that say who spoke (see `window.speakers`).

Either change rewrites the window from its start, which the caller must record. A compaction never
takes the labels away, because notes, summaries and answers still tell of those who have left.
"""

from context_windows.compaction import previous_rules
from context_windows.window.items import Item, MessageItem
from context_windows.window.speakers import SEVERAL, UNNAMED, speaker_of, speakers_in
from context_windows.window.synthetic_items import ListItem, SummaryItem
from context_windows.window.window import Window


def note_speaker(window: Window, item: MessageItem, revision: int) -> None:
    """Take note of a message's speaker. Call this before the message joins the window."""
    sender = None if window.has_labels else speaker_of(item)
    if sender is None or sender.digest == window.speakers or _has_old_rules(revision):
        return
    _set_speakers(window, {sender.digest, *_present_speakers(window)})


def review_speakers(window: Window, revision: int, *, has_removed: bool) -> bool:
    """Find the speakers of a window that was built from an earlier one, whose state it has.
    Returns whether it has got or lost its labels.

    Set `has_removed` if messages were hidden or erased. Their senders then no longer count,
    unless a note or summary may tell of them.
    """
    had_labels = window.has_labels
    stays = had_labels and (not has_removed or any(map(_tells_of_others, window.items)))
    if not (stays or _has_old_rules(revision)):
        _set_speakers(window, _present_speakers(window))
    return window.has_labels != had_labels


def _has_old_rules(revision: int) -> bool:
    """Up to release 0.5, no window had labels."""
    return previous_rules.apply_to(revision, up_to=5)


def _present_speakers(window: Window) -> set[int]:
    found = speakers_in(window.items)
    if not found and any(map(_tells_of_others, window.items)):
        return {window.speakers}  # All their messages have left.
    return found


def _tells_of_others(item: Item) -> bool:
    """Whether the item stands for messages that have left the window."""
    return type(item) in (ListItem, SummaryItem)


def _set_speakers(window: Window, found: set[int]) -> None:
    speakers = SEVERAL if len(found) > 1 else next(iter(found), UNNAMED)
    if speakers != window.speakers:
        window.set_speakers(speakers)
