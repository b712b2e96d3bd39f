"""Members of a Chat Completions answer that travel in a reasoning item of OpenAI's responses.

The signatures of Gemini and Claude have no place in such items, but clients return
`encrypted_content` as they got it. The gateway puts an envelope there, and a window in the format
`openai` gives the members back to the model that wrote them. An envelope is not encrypted: it only
has what the model has answered.
"""

from typing import Any, NamedTuple

from context_windows.messages.shapes import compact, decoded_object, object_or_empty

PREFIX = "chat-completions:"
PROVIDER = "chat-completions"
"""Of the `Signature` whose value is the body of an envelope, and whose id is its model."""


class Envelope(NamedTuple):
    fields: dict[str, Any]
    """Of the message."""
    calls: dict[str, Any]
    """By id, the members of each call."""

    def packed(self, model: str) -> str:
        # Clients keep packed envelopes, so these keys must not change.
        body = compact({"members": self.fields, "calls": self.calls})
        return f"{PREFIX}{model}\n{body}"


def has_envelope(item: dict[str, Any]) -> bool:
    """Whether a reasoning item carries a packed `Envelope` as its `encrypted_content`."""
    return str(item.get("encrypted_content", "")).startswith(PREFIX)


def model_and_body(packed: str) -> tuple[str, str]:
    model, _, body = packed.removeprefix(PREFIX).rpartition("\n")
    return model, body


def unpacked(bodies: list[str]) -> Envelope:
    """All envelopes of one answer. A later one overrides, and a damaged one is empty."""
    merged = Envelope({}, {})
    for body in bodies:
        found = decoded_object(body) or {}
        merged.fields.update(object_or_empty(found.get("members")))
        merged.calls.update(object_or_empty(found.get("calls")))
    return merged
