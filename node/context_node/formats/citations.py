"""Keeps a citation only while its source is in the window, and lets it point at that source.

Claude and Bedrock count documents and search results through the whole request. When one leaves,
an index that the model wrote points at another one, or at none, and the request is refused. So the
source is found again by its title and by the cited text. The text that has the citation stays,
and gets a note if it has lost all of them.
"""

from typing import Any, NamedTuple

import msgspec

from context_node.formats.seams import Counts
from context_node.messages.media import parse_media
from context_node.messages.parts import TEXT, Piece
from context_node.messages.shapes import (
    Message,
    Part,
    object_or_empty,
    source_format,
    string_or_empty,
)

NOTE = " [citation left out]"

_DOCUMENTS, _SEARCH_RESULTS = "documents", "search results"
_INDEXES = {
    "document_index": _DOCUMENTS,
    "documentIndex": _DOCUMENTS,
    "search_result_index": _SEARCH_RESULTS,
    "searchResultIndex": _SEARCH_RESULTS,
}
_TOOLS = {
    "url_citation": "web_search_call",
    "file_citation": "file_search_call",
    "container_file_citation": "code_interpreter_call",
}
"""The items of OpenAI's responses that an annotation comes from."""


class _Source(NamedTuple):
    title: str
    address: str
    """Of a search result."""
    text: str | None
    """None for a file."""


class Citations(msgspec.Struct):
    """The sources of a window so far. A shallow copy goes on by itself."""

    _rewritten_seq: int
    _rewritten_version: int
    _format: str
    _documents: tuple[_Source, ...] = ()
    _search_results: tuple[_Source, ...] = ()
    _urls: Counts = Counts()
    _tools: frozenset[str] = frozenset()
    _next_seq: int = 1
    _has_gap: bool = False
    _has_lost: bool = False
    _source_bytes: int = 0

    @property
    def size_bytes(self) -> int:
        return self._source_bytes + self._urls.size_bytes

    def begin(self, message: Message) -> None:
        """Go on with the next message."""
        if (seq := message["seq"]) is not None:
            self._has_gap = self._has_gap or seq != self._next_seq
            self._next_seq = seq + 1

    def lose(self, piece: Piece) -> None:
        """Note a file that this model does not get, but the writer of a citation may have."""
        self._has_lost = self._has_lost or (piece.media is not None and piece.media.kind == "file")

    def add_sources(self, part: Part) -> None:
        """Note a part that is sent if it is a source, and the sources in it if it is a result."""
        output = (
            part.get("output", part.get("content")) if part["type"] == "tool_result" else [part]
        )
        for block in output if isinstance(output, list) else ():
            self._add_block(object_or_empty(block))

    def _add_block(self, block: Part) -> None:
        kind, title = block.get("type"), string_or_empty(block.get("title"))
        content = block.get("content")
        if kind == "search_result":
            source = _Source(title, string_or_empty(block.get("source")), _joined(content))
            self._search_results += self._kept(source)
        elif kind == "document":
            given = object_or_empty(block.get("source"))
            text = _joined(
                given.get("data") if given.get("type") == "text" else given.get("content")
            )
            self._documents += self._kept(_Source(title, "", text or None))
        elif kind in ("file", "input_file"):
            if (media := parse_media(block)) and media.kind == "file":
                self._documents += self._kept(_Source(media.name, "", None))
        elif kind == "web_fetch_tool_result":
            self._add_block(object_or_empty(object_or_empty(content).get("content")))
        elif kind == "web_search_tool_result" and isinstance(content, list):
            urls = (string_or_empty(object_or_empty(each).get("url")) for each in content)
            self._urls = self._urls.plus(urls)
        elif isinstance(kind, str) and kind.endswith("_call"):
            self._tools |= {kind}

    def _kept(self, source: _Source) -> tuple[_Source]:
        self._source_bytes += 200 + sum(len(each or "") for each in source)
        return (source,)

    def checked(self, piece: Piece) -> Part:
        """The part with the citations that have their source; itself if all of them do."""
        part = piece.part
        if piece.kind != TEXT or len(part) == 2:
            return part
        rest = object_or_empty(part.get("bedrock"))
        cited = object_or_empty(rest.get("citationsContent"))
        holder, name = (cited or part), "annotations" if part.get("annotations") else "citations"
        given = holder.get(name)
        if not isinstance(given, list):
            return part
        kept = [made for each in given if (made := self._checked(each, piece.message)) is not None]
        if kept == given:
            return part
        if cited and kept:
            return {**part, "bedrock": {"citationsContent": {**cited, name: kept}}}
        # Another format has no citations, also while their source is there.
        if not kept and source_format(piece.message) == self._format:
            part = {**part, "text": piece.text + NOTE}
        if kept or name == "annotations":
            return {**part, name: kept}
        return {key: value for key, value in part.items() if key not in (name, "bedrock")}

    def _checked(self, citation: Any, message: Message) -> Any:
        if not isinstance(citation, dict):
            return citation
        kind = string_or_empty(citation.get("type"))
        if kind in _TOOLS:
            return citation if _TOOLS[kind] in self._tools or self._is_as_seen(message) else None
        if kind == "web_search_result_location":
            is_there = self._urls.count(string_or_empty(citation.get("url")))
            return citation if is_there or (self._urls and self._is_as_seen(message)) else None
        # Bedrock has the index one level further in.
        place, location = next(iter(object_or_empty(citation.get("location")).items()), ("", None))
        holder = location if isinstance(location, dict) else citation
        name = next((name for name in _INDEXES if type(holder.get(name)) is int), None)
        if name is None:
            return citation
        sources = self._documents if _INDEXES[name] == _DOCUMENTS else self._search_results
        index = self._index(sources, holder[name], citation, message)
        if index is None:
            return None
        if holder is citation:
            return {**citation, name: index}
        return {**citation, "location": {place: {**holder, name: index}}}

    def _index(
        self, sources: tuple[_Source, ...], given: int, citation: Part, message: Message
    ) -> int | None:
        """Where the source of a citation is now. None if it left, or if that is not certain."""
        title = string_or_empty(citation.get("document_title") or citation.get("title"))
        address = string_or_empty(citation.get("source"))
        quote = _squeezed(_joined(citation.get("cited_text") or citation.get("sourceContent")))
        is_of_text = citation.get("type") in ("char_location", "content_block_location")
        if 0 <= given < len(sources) and self._is_as_seen(message):
            return given
        by_text, by_title = [], []
        for index, source in enumerate(sources):
            if source.title != title or source.address not in ("", address):
                continue
            if source.text is None and title and not is_of_text:
                by_title.append(index)
            elif source.text is not None and quote and quote in _squeezed(source.text):
                by_text.append(index)
        if by_text:
            return given if given in by_text else by_text[-1]
        return by_title[0] if len(by_title) == 1 else None

    def _is_as_seen(self, message: Message) -> bool:
        """Whether the sources before the message are those that its writer got."""
        if self._has_lost:
            return False
        seq, version = self._rewritten_seq, self._rewritten_version
        if not seq:
            return not self._has_gap
        return (message["seq"] or 0) > seq and message.get("window_version", version) >= version


def _joined(content: Any) -> str:
    """A text, or the texts of blocks."""
    if not isinstance(content, list):
        return string_or_empty(content)
    return "".join(string_or_empty(object_or_empty(each).get("text")) for each in content)


def _squeezed(text: str) -> str:
    return "".join(text.split())
