"""Finds the earlier messages for which a provider refuses a window. This module is pure.

A *trial* is a request without some suspects. That it succeeds is no proof against them, because an
outage may have ended, or the request may only have become smaller. So a suspect is hidden only with
a second piece of evidence:

- The error names its link, or is about a file while the window has no other link.
- Its own answer has failed for the same stated reason, with no other suspect in the request.
- A trial without it has helped the previous answer too, and now it alone makes the difference.

Any other suspect is left out of one answer, and the next question tries the whole window again.

An error of the server is no such evidence, because it may be an outage.

A pinned message is in every trial (W3). It can still be a suspect, so that the refusal which it
causes proves nothing against the turn's own question.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from context_node.service.answers.content import calls, tool_parts
from context_node.service.answers.content.messages import Stored
from context_node.state.api.marks import KEPT, LEFT_OUT, REFUSED
from context_node.state.shard.turns import Trial
from context_windows.messages.media import Media, is_media_block, parse_media
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, part_kind
from context_windows.refusals import Reading, Reason

NOTE = "An earlier message is left out of this chat, because the model's provider has refused it."
NOTE_OF_CALLS = " Before that, these tools were called, and must not be called again for it: {}."

Exchange = list[Stored]
"""The questions of one turn, and the messages of its answer."""


@dataclass(frozen=True, slots=True)
class Suspects:
    """The messages that may be why a request was refused, by their seqs."""

    reading: Reading
    earlier: Sequence[Stored]
    used_tokens: int
    all: set[int]
    proven: set[int]
    """Those with a second piece of evidence, whatever a trial shows."""
    refused: set[int]
    """Those of the exchanges whose own answers were refused."""
    left_out: list[set[int]]
    """Those that the previous answer lacked, by exchange, the oldest first."""
    refused_tokens: int
    """The size of the first window that was refused for `left_out`, or else `used_tokens`."""
    pinned: set[int]
    """The earlier messages that no trial may leave out."""

    @classmethod
    def among(
        cls,
        reading: Reading,
        earlier: Sequence[Stored],
        own: Sequence[Stored],
        used_tokens: int,
        pins: Collection[int] = (),
    ) -> Suspects:
        """`earlier` are the window's messages before the turn's question, and `own` the others."""
        exchanges = _exchanges(earlier)
        pinned = _with_tool_units(earlier, pins)
        unaccepted, mark = _since_last_accepted(exchanges)
        repeated = [each for each in unaccepted if _reason_of(each) == reading.reason != "unknown"]
        if reading.reason == "bytes":  # A lower budget mends all but one large upload.
            uploads = [at for at in repeated if _media(at[0]) and not any(map(_has_tools, at))]
            found = _seqs(*uploads)
            return cls(reading, earlier, used_tokens, found, found, found, [], used_tokens, pinned)
        linked, dead = _linked(reading, earlier, own)
        refused = _seqs(*filter(_reason_of, unaccepted))
        seqs, refused_tokens = _read_left_out(mark) or ([], used_tokens)
        left_out = [*filter(None, [_seqs(each).intersection(seqs) for each in exchanges])]
        # Without any sign of a cause in the messages, a trial would only repeat a wrong request.
        has_sign = refused or left_out or reading.reason != "unknown"
        found = linked.union(*left_out, _seqs(*unaccepted) if has_sign else ())
        proven = set() if reading.status >= 500 else dead | _seqs(*repeated)
        return cls(
            reading, earlier, used_tokens, found, proven, refused, left_out, refused_tokens, pinned
        )

    def next_trial(self, tried: Trial | None) -> Trial | None:
        """Return what to leave out after the refusal of the trial `tried`, if anything may help."""
        absent = set(tried.seqs if tried else ())
        everything = self.all - self.pinned
        seqs = everything | absent if absent else self._likeliest() - self.pinned or everything
        if seqs == absent:
            return None
        hides = seqs & self.proven.union(tried.hides if tried else ())
        if seqs - absent in self.left_out and not self._may_help_by_size(seqs):
            hides |= seqs - absent
        note = _note([each for each in self.earlier if each.seq in seqs])
        return Trial(tuple(sorted(seqs)), note, tuple(sorted(hides)), self.refused_tokens)

    @property
    def may_have_helped_by_size(self) -> bool:
        """Whether the previous answer's trial may have succeeded only because it was smaller."""
        return bool(self.left_out) and self._may_help_by_size(set[int]().union(*self.left_out))

    def reason_against_own(self, tried: Trial | None) -> Reason | None:
        """Return what the refusal proves about the turn's own messages."""
        has_others = self.all.difference(tried.seqs if tried else ())
        return "unknown" if has_others else self.reading.reason

    def _likeliest(self) -> set[int]:
        """Return the first trial. Calls stay in it, because the model must not repeat them."""
        if named := self.proven or self.refused:
            spoken = _seqs([each for each in self.earlier if not _has_tools(each)])
            return (named & spoken).union(*self.left_out)
        # This either clears the newest, or shows that it makes the difference.
        return set[int]().union(*self.left_out[:-1])

    def _may_help_by_size(self, seqs: set[int]) -> bool:
        """Whether the error may be about a size, which the request is below without `seqs`."""
        tokens = sum(each.fields["token_count"] for each in self.earlier if each.seq in seqs)
        return self.reading.reason == "unknown" and self.used_tokens - tokens < self.refused_tokens


def _exchanges(messages: Sequence[Stored]) -> list[Exchange]:
    """Group messages by their turns. An answer without a turn stands alone."""
    by_name: dict[str, Exchange] = {}
    for message in messages:
        if KEPT in message.metadata:  # It only repeats a call of a withdrawn answer.
            continue
        if (name := message.marks.turn) is not None and not message.is_question:
            names = [*by_name]
            if name in by_name and (last := message.marks.joined) in by_name:
                for joined in names[names.index(name) + 1 : names.index(last) + 1]:
                    by_name[name] += by_name.pop(joined)
            by_name.setdefault(name, []).append(message)
        elif message.is_question or (message.role == "assistant" and not message.is_hidden):
            by_name[message.name] = [message]
    return [*by_name.values()]


def _with_tool_units(messages: Sequence[Stored], seqs: Collection[int]) -> set[int]:
    """Return these messages, and the calls and results without which a window loses them."""
    units: dict[int, set[int]] = {}
    callers: dict[str, int] = {}
    for message in messages:
        answered = [units[callers[id]] for id in calls.result_ids(message.parts) if id in callers]
        unit = {message.seq}.union(*answered)
        units |= dict.fromkeys(unit, unit)
        callers |= {call.id: message.seq for call in calls.tool_calls(message.parts)}
    return set[int]().union(*[units[seq] for seq in seqs if seq in units])


def _since_last_accepted(exchanges: Sequence[Exchange]) -> tuple[Sequence[Exchange], object]:
    """Return the exchanges that no model is known to have accepted as a whole, and the mark
    `LEFT_OUT` of the last one in which a model has spoken."""
    for position, exchange in reversed([*enumerate(exchanges)]):
        said = [each for each in exchange if each.role == "assistant" and each.has_content]
        if any(REFUSED not in each.metadata for each in said):
            last = exchange[-1]
            is_whole = last is said[-1] and last.marks.ending != "failed"
            return exchanges[position + is_whole :], last.metadata.get(LEFT_OUT)
    return exchanges, None


def _reason_of(exchange: Exchange) -> object:
    return exchange[-1].metadata.get(REFUSED)


def _read_left_out(mark: Any) -> tuple[list[int], int] | None:
    """An app may have stored anything under the mark's name."""
    match mark:
        case {"seqs": list(seqs), "refused_tokens": int(tokens)}:
            return [each for each in seqs if type(each) is int], tokens
    return None


def _linked(
    reading: Reading, earlier: Sequence[Stored], own: Sequence[Stored]
) -> tuple[set[int], set[int]]:
    """Return the earlier messages whose files may be the cause, and those whose links are known to
    have died."""
    if reading.reason != "file":
        return set(), set()
    linked = [each for each in earlier if _links(each)]
    own_links = {link for each in own for link in _links(each)}
    links = own_links.union(*map(_links, linked))
    # A server that quotes the whole request names them all.
    named = {*filter(reading.names, links)}
    if reading.is_unsupported and len(named) != 1:  # Another model may have taken these files.
        with_files = _seqs([message for message in earlier if _has_files(message)])
        return _with_tool_units(earlier, with_files), set()
    named = named or links
    if len(named) > 1:
        return _seqs(linked), set()
    dead = _seqs([each for each in linked if named & _links(each)])
    if named <= own_links and not dead:
        return set(), set()
    return _seqs(linked), set() if reading.is_timeout else dead


def _seqs(*groups: Iterable[Stored]) -> set[int]:
    return {each.seq for group in groups for each in group if each.has_content}


def _media(message: Stored) -> list[Media]:
    found = [parse_media(dict(part)) for part in message.parts if part["type"] != "text"]
    return [*filter(None, found)] if message.is_question else []


def _has_files(message: Stored) -> bool:
    """Whether it has a file itself, or in a tool's result."""
    parts = [dict(part) for part in message.parts if part["type"] != "text"]
    return any(parse_media(part) or _has_media_block(part) for part in parts)


def _has_media_block(value: Any) -> bool:
    if isinstance(value, dict):
        return is_media_block(value) or any(map(_has_media_block, value.values()))
    return isinstance(value, list) and any(map(_has_media_block, value))


def _links(message: Stored) -> set[str]:
    return {media.url or media.file_id for media in _media(message)} - {""}


def _has_tools(message: Stored) -> bool:
    return any(part_kind(part) in (CALL, RESULT, CALL_AND_RESULT) for part in message.parts)


def _note(left_out: Sequence[Stored]) -> str:
    """The refused text may be a call's arguments or its result, so the note has only its name."""
    parts = [part for message in left_out for part in message.parts]
    names = [call.name for call in calls.tool_calls(parts)]
    names += [tool.name for tool in tool_parts.among(parts)]
    return NOTE + (NOTE_OF_CALLS.format(", ".join(dict.fromkeys(names))) if names else "")
