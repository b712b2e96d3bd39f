"""Keeps with each step of an answer the request that the node has made for it.

That takes no entry of its own. The leader remembers the window that it has handed out, and adds a
few numbers to the write that fills the draft. A new prompt goes with the next write of any kind.
"""

from msgspec.structs import replace

from context_node.service.answers.content.messages import content_parts
from context_node.service.answers.content.tool_parts import waiting_ids
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.live_answers import EarlierCalls, Handed
from context_node.service.windows.kept_prompts import keeping, kept_version
from context_node.state.api.requests import ReadWindow
from context_node.state.api.sent import Sent, decode_sent, encode_sent
from context_node.state.shard.context import calibration, extra_tokens
from context_node.state.shard.turns import Turn, TurnChange
from context_node.state.window.stored_items import info_decoder, shared_blocks
from context_windows.window.preambles import Preamble


def handed(ref: ContextRef, read: ReadWindow, version: int) -> Handed:
    """Describe a window that was just read for the newest turn. Its settings must be in force."""
    turn, meta = ref.turn, ref.replica.machine.live_meta(ref.context)
    draft = ref.open_message(turn.draft_seq)
    # The draft will have other content when somebody reads this window again.
    blank = () if draft is None or draft.has_content else (draft.seq,)
    sent = Sent(
        version,
        None,
        token_budget=meta.config.token_budget,
        used_tokens=max(0, ref.context.window.tokens + extra_tokens(meta)),
        calibration=calibration(meta),
        model=meta.config.model,
        alias=meta.config.alias,
        tokenizer=meta.config.tokenizer,
        format=read.format,
        read_model=read.model,
        read_family=read.model_family,
        budget_tokens=read.budget_tokens,
        has_cache_marks=read.has_cache_marks,
        without=(*read.without, *blank),
        note=read.note,
        has_shared=bool(meta.sharing.received_seq and shared_blocks(ref.context.window_extents())),
    )
    return Handed(turn.token, turn.draft_seq, sent, _in_force(ref), meta.window.preamble.digest)


def earlier_calls(ref: ContextRef) -> EarlierCalls | None:
    """Describe the newest turn's draft, if calls of its model are booked for it already."""
    opened = ref.meta.open_message(ref.turn.draft_seq)
    if opened is None or opened.usage is None or (draft := ref.open_message(opened.seq)) is None:
        return None
    parts = content_parts(draft.parts)
    return EarlierCalls(opened.usage, len(parts), bool(waiting_ids(parts)))


def sent_for(ref: ContextRef, last: Handed | None, seq: int) -> Sent | None:
    """Return the request that was made for the open message `seq`, if any."""
    if last is not None and last.draft_seq == seq:
        return last.sent
    if ref.meta.open_message(seq) is None:
        return None
    stored = info_decoder.decode(ref.context.recent_row(seq)[2]).sent
    return decode_sent(stored) if stored else None


def before_draft(ref: ContextRef, seq: int) -> Sent:
    """Describe the present window without the open message `seq`, for a call that has got none."""
    sent = handed(ref, ReadWindow(format=""), ref.meta.version).sent
    is_open = ref.meta.open_message(seq) is not None
    own = info_decoder.decode(ref.context.recent_row(seq)[2]).tokens if is_open else 0
    return replace(sent, used_tokens=max(0, sent.used_tokens - own), without=(seq,))


def recording(ref: ContextRef, last: Handed | None, change: TurnChange) -> TurnChange:
    """Return a change that also stores the request of the draft that it replaces, and any prompt
    that the context has not kept yet."""
    seq, old = change.replaces_seq, change.old
    if old is not None and seq == old.draft_seq > 0 and (last is None or last.token != old.token):
        last = None if sent_for(ref, None, seq) else _presumed(ref, seq)
    if last is not None and seq and seq not in last.sent.without and sent_for(ref, None, seq):
        last = None  # That read had the step itself, as after an approval, so it did not cause it.
    if last is None or last.draft_seq != seq or not seq:
        return _with_prompt(ref, change, None)[0]
    change, prompt_version = _with_prompt(ref, change, last)
    return replace(change, sent=encode_sent(replace(last.sent, prompt_version=prompt_version)))


def _presumed(ref: ContextRef, seq: int) -> Handed | None:
    """Stand in for a read that another leader may have served."""
    if ref.meta.open_message(seq) is None:
        return None
    last = handed(ref, ReadWindow(format=""), ref.meta.version)
    waiting = [each.seq for each in ref.turn.waiting]
    return replace(last, sent=replace(last.sent, without=(*waiting, seq)))


def _with_prompt(
    ref: ContextRef, change: TurnChange, last: Handed | None
) -> tuple[TurnChange, int]:
    """Return a change that keeps the prompt of `last`, or else the one in force, and its place."""
    digest = ref.meta.window.preamble.digest if last is None else last.digest
    if (version := kept_version(ref.context, digest)) is not None:
        return change, version
    preamble = _in_force(ref) if last is None else last.preamble
    if (version := kept_version(ref.context, preamble.digest())) is not None:
        return change, version  # The policy has just changed it.
    prompt = keeping(ref.replica, ref.context, preamble, _needed(change.new))
    return replace(change, prompt=prompt), prompt.kept[-1].version


def _in_force(ref: ContextRef) -> Preamble:
    machine, context = ref.replica.machine, ref.context
    return machine.preamble(machine.live_meta(context).config, context.preamble)


def _needed(turn: Turn) -> set[bytes]:
    return {each.digest for each in (turn.caller, *turn.waiting_callers) if each is not None}
