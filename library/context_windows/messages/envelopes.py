"""Packs extra fields of a Chat Completions response into a reasoning item of the Responses API.

Responses items have no field for Gemini's or Claude's signatures, but clients send
`encrypted_content` back unchanged. The gateway therefore stores these fields there, in an
"envelope". A window in the format `openai` unpacks the envelope for the model that wrote it. An
envelope is not encrypted, because it contains nothing but the model's own response.
"""

from typing import Any, NamedTuple

from context_windows.messages.shapes import compact, decoded_object, object_or_empty

PREFIX = "chat-completions:"
PROVIDER = "chat-completions"
"""The pseudo provider name for a reasoning signature that our gateway created, to carry extra
fields of a Chat Completions response through the Responses API.

In such a `Signature`, `value` is the JSON of those fields, and `id` is the model's name.
"""


class Envelope(NamedTuple):
    """Fields of a Chat Completions response, such as signatures, that the Responses API has no
    place for. They travel to the client and back in a reasoning item's `encrypted_content`."""

    fields: dict[str, Any]
    """The extra fields of the assistant message itself."""
    calls: dict[str, Any]
    """The extra fields of each tool call, by call id."""

    def packed(self, model: str) -> str:
        # Clients keep packed envelopes, so these keys must not change.
        body = compact({"members": self.fields, "calls": self.calls})
        return f"{PREFIX}{model}\n{body}"


def has_envelope(item: dict[str, Any]) -> bool:
    """Whether the `encrypted_content` of a Responses API reasoning item was written by our gateway,
    which uses that field to carry extra fields of a Chat Completions response."""
    return str(item.get("encrypted_content", "")).startswith(PREFIX)


def model_and_body(packed: str) -> tuple[str, str]:
    model, _, body = packed.removeprefix(PREFIX).rpartition("\n")
    return model, body


def unpacked(bodies: list[str]) -> Envelope:
    """Decode and merge the JSON strings in which the gateway saved the extra fields of one Chat
    Completions response. Later strings override earlier ones, and invalid JSON is ignored."""
    merged = Envelope({}, {})
    for body in bodies:
        found = decoded_object(body) or {}
        merged.fields.update(object_or_empty(found.get("members")))
        merged.calls.update(object_or_empty(found.get("calls")))
    return merged
