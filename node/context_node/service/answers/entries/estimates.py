"""Estimates the usage of a step that was stopped before its provider could report any."""

from msgspec.structs import replace

from context_node.service.answers.content import marks
from context_node.service.answers.entries import requests
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.live_answers import Handed
from context_node.service.preparation import MessagePreparer
from context_node.state.api.marks import ESTIMATED, Marks
from context_node.state.api.requests import Append
from context_node.state.shard.turns import TurnChange
from context_windows.formats.reading.usage import TokenUsage


async def with_usage(
    ref: ContextRef,
    preparer: MessagePreparer,
    last: Handed | None,
    change: TurnChange,
    append: Append,
) -> Append:
    """Return an append whose stopped draft has our counts of its window and its text, unless it
    has a usage. The provider may bill more, such as reasoning that it has not shown."""
    opened = ref.meta.open_message(change.replaces_seq)
    if opened is None or len(append.messages) != 1:
        return append
    (message,) = append.messages
    if Marks.of(message.metadata).ending != "stopped" or message.usage is not None:
        return append
    stored = ref.open_message(opened.seq)
    is_reported = (
        opened.usage is not None and stored is not None and ESTIMATED not in stored.metadata
    )
    sent = requests.sent_for(ref, last, opened.seq)
    if is_reported or sent is None or not sent.format:
        return append
    (counted,) = await preparer.make([message], sent.tokenizer, False, sent.model)
    output_tokens = sum(part.tokens for part in counted.parts)
    usage = TokenUsage(sent.read_model or sent.alias or sent.model, sent.used_tokens, output_tokens)
    estimated = replace(marks.with_fields(message, {ESTIMATED: True}), usage=usage)
    return replace(append, messages=[estimated], payer=append.payer or (last and last.payer))
