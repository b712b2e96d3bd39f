"""The placeholder that stands for an erased message in a LangGraph's state."""

import json
from hashlib import blake2b

from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, ToolMessage

from contextstore.core.messages import JsonObject, encode, json_value
from contextstore.frameworks.blanks import ERASED_TEXT

ERASED = "erased_digest"
"""The `response_metadata` key under which an erased message keeps the hash of its original content.

The middleware detects edited messages by their hashes. Without the original hash, an erased
message would look edited.
"""


def note_for(message: BaseMessage) -> BaseMessage:
    """Return the placeholder for an erased message. It keeps the tool call ids, so that calls and
    results still match."""
    try:
        digest = digest_of(json_of(message)["data"])
    except TypeError, ValueError:  # A checkpoint may hold what the middleware could not store.
        digest = ""
    blank: JsonObject = dict.fromkeys(message.model_extra or ())
    blank |= {
        "content": ERASED_TEXT,
        "additional_kwargs": {},
        "response_metadata": {ERASED: digest},
    }
    if isinstance(message, AIMessage):
        calls = [{**call, "args": {}} for call in message.tool_calls]
        blank |= {"tool_calls": calls, "invalid_tool_calls": []}
    if isinstance(message, AIMessageChunk):
        blank["tool_call_chunks"] = []
    if isinstance(message, ToolMessage):
        blank["artifact"] = None
    return message.model_copy(update=blank)


def json_of(message: BaseMessage) -> JsonObject:
    """Return a message in the form that the middleware stores."""
    value: JsonObject = json_value(message)
    value["data"].pop("artifact", None)  # It may be any object, and no model gets it.
    return value


def digest_of(data: JsonObject) -> str:
    """Return the hash of a message's `data`, whatever the order of its fields."""
    text = json.dumps(json.loads(encode(data)), sort_keys=True)
    return blake2b(text.encode(), digest_size=16).hexdigest()
