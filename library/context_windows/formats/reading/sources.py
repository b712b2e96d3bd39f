"""Finds the sources of an answer, wherever its provider has put them.

Sources stay in the message as it came, so they return where a provider needs them. They become
parts only when a history is shown as the AI SDK's UI messages.

Sources: `annotations` of OpenAI, xAI and OpenRouter; `citations` of Anthropic, Bedrock, Perplexity
and xAI; `GroundingMetadata`, `CitationMetadata` and `UrlContextMetadata` of the Gemini API; and the
chat APIs of Groq, Venice and Z.ai. The parts are `SourceUrlUIPart` and `SourceDocumentUIPart` of
ai 7.1.5.
"""

import re
from collections.abc import Iterator
from typing import Any

from context_windows.messages.binary import INPUT_FIELDS
from context_windows.messages.media import UNKNOWN_TYPE
from context_windows.messages.shapes import Part, string_or_empty

_LISTS = re.compile(
    r"annotations|sources|web_search|web_search_tool_result|search_results|(web_search_)?citations"
    r"|(grounding_?chunks|citation_?sources|url_?metadata)",
    re.IGNORECASE,
)
"""The names of the fields, and the type of the block, that have a list of sources."""

_URL_FIELDS = "url", "uri", "link", "source", "retrievedUrl", "retrieved_url"
_TITLE_FIELDS = "title", "document_title", "filename"
_ID_FIELDS = "file_id", "fileSearchStore", "file_search_store", "document_index", "documentIndex"
_OF_THE_APP = INPUT_FIELDS | {"metadata", "output", "tools"}


def source_parts(value: Any) -> list[Part]:
    """Return a `source-url` or `source-document` part for each distinct source in a model's
    message of any format, or in a piece of its response."""
    by_id: dict[str, Part] = {}
    for entry in _entries(value, is_inside=False):
        if part := _source_part(entry):
            # Perplexity lists each link twice, and only once with its title.
            by_id[part["sourceId"]] = part | by_id.get(part["sourceId"], {})
    return list(by_id.values())


def _entries(value: Any, is_inside: bool) -> Iterator[Any]:
    """Yield the items of all lists of sources. `is_inside` is true below a name of `_LISTS`."""
    if isinstance(value, list):
        for each in value:
            yield from [each] if is_inside else _entries(each, False)
    elif isinstance(value, dict):
        is_inside = is_inside or _is_list(string_or_empty(value.get("type")))
        for name, each in value.items():
            if name not in _OF_THE_APP:
                yield from _entries(each, is_inside or _is_list(name))


def is_source(part: Part) -> bool:
    """Return whether a part is a source in the shape of the AI SDK's UI messages."""
    return string_or_empty(part.get("type")).startswith("source-")


def _is_list(name: str) -> bool:
    return _LISTS.fullmatch(name) is not None


def _source_part(entry: Any) -> Part | None:
    fields = _flattened(entry) if isinstance(entry, dict) else {"url": entry}
    titles = [fields[name] for name in _TITLE_FIELDS if string_or_empty(fields.get(name))]
    for url in (string_or_empty(fields.get(name)) for name in _URL_FIELDS):
        # A page makes a link of this, so no other scheme may pass.
        if url.startswith(("https://", "http://")):
            link = {"type": "source-url", "sourceId": url, "url": url}
            return {**link, "title": titles[0]} if titles else link
    ids = [f"{name}:{fields[name]}" for name in _ID_FIELDS if fields.get(name) is not None]
    ids += filter(None, [string_or_empty(fields.get("uri"))])
    if not titles and not ids:
        return None
    named = {"sourceId": " ".join(ids + titles), "title": (titles or ids)[0]}
    return {"type": "source-document", **named, "mediaType": UNKNOWN_TYPE}


def _flattened(entry: dict[str, Any]) -> dict[str, Any]:
    """Most providers wrap a source in an object that names its kind, such as `web`."""
    fields: dict[str, Any] = {}
    for name, value in entry.items():
        if isinstance(value, dict):
            fields = _flattened(value) | fields
        elif value is not None:
            fields[name] = value
    return fields
