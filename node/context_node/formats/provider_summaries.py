"""Claude's `compaction` block and OpenAI's `compaction` item, for a model that cannot read them.

A window counts nothing for the messages that such a summary stands for, because its provider
ignores them. No other provider would, so it does not get them.
"""

from collections.abc import Sequence

from context_node.formats.acceptance import model_named
from context_node.formats.arrangement import MAKERS, Target
from context_node.formats.seams import ChangesWindow, Seam
from context_node.formats.turns import Omissions
from context_node.messages.parts import PROVIDER_SUMMARY, part_kind, summary_provider
from context_node.messages.shapes import Message, source_format

_FORMATS = {"anthropic": "anthropic", "openai": "openai-responses"}


def as_model_reads(
    messages: Sequence[Message], target: Target, seam: Seam, omitted: Omissions
) -> Sequence[Message]:
    """The messages themselves if the model reads their newest summary, or if they have none. Else
    Claude's summary is a text, and the messages without cost before it are left out."""
    found = _newest_summary(messages)
    if found is None:
        return messages
    index, position = found
    message = messages[index]
    part = message["parts"][position]
    provider = summary_provider(part)
    came_in = source_format(message)
    came_in = came_in or (_FORMATS[provider] if part["type"] == "compaction" else "ai-sdk")
    is_for_provider = not target.model or target.model.startswith(MAKERS[provider])
    is_read = came_in == target.format and (is_for_provider or came_in == _FORMATS[provider])
    # Servers of open models speak Anthropic's format too, but know no such block.
    is_read = is_read and not (provider == "anthropic" and model_named(target.model).is_open)
    if seam.has_begun and (seam.has_unread_summary or not is_read):
        raise ChangesWindow
    if is_read:
        return messages
    seam.has_unread_summary = True
    kept = []
    for earlier in messages[:index]:
        if earlier.get("token_count") == 0 and earlier["role"] not in ("system", "developer"):
            omitted.add_message(earlier, "a provider's compaction stands for it")
        else:
            kept.append(earlier)
    # Blank parts keep the positions that `omitted` names.
    parts = [{"type": "text", "text": ""}] * position + message["parts"][position:]
    text = str(part.get("content") or part["text"]) if provider == "anthropic" else ""
    parts[position] = {"type": "text", "text": text}
    why = "is sent as text" if text else "is left out"
    omitted.add_message(message, f"a compaction that the model cannot read {why}", position)
    changed = {name: value for name, value in message.items() if name != "source"}
    return [*kept, {**changed, "parts": parts}, *messages[index + 1 :]]


def _newest_summary(messages: Sequence[Message]) -> tuple[int, int] | None:
    """The positions of its message and of its part."""
    for index in reversed(range(len(messages))):
        parts = messages[index]["parts"]
        for position in reversed(range(len(parts))):
            if part_kind(parts[position]) == PROVIDER_SUMMARY:
                return index, position
    return None
