"""A simple model of chats with branches, files, feedback and erasure, and its comparison with a
node's responses. It shares no code with the node."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from support.contexts.window_rules import check_window, unanswered

Json = dict[str, Any]
MARKER = re.compile(r"said-[0-9a-f]{12}")
"""Each message has one in its text. A summary quotes those that it covers."""


class Difference(AssertionError):
    """A response differs from the model."""


def expect(found: Any, wanted: Any, what: str) -> None:
    if found != wanted:
        raise Difference(f"{what}: {found!r:.600} is not {wanted!r:.600}")


@dataclass(eq=False)
class Message:
    """Forks share the object, so an erasure reaches them all."""

    parent: int
    role: str
    marker: str
    filler: str = ""
    file: bytes = b""
    call_id: str = ""
    """Of the call of an assistant, or of the result of a tool."""
    is_erased: bool = False

    def parts(self) -> list[Json]:
        text = self.marker + self.filler
        if self.is_erased:
            return []
        if self.role == "tool":
            return [{"type": "tool_result", "tool_call_id": self.call_id, "output": text}]
        if self.call_id:
            call = {"tool_call_id": self.call_id, "name": "find", "input": {"q": text}}
            return [{"type": "tool_call", **call}]
        url = f"data:image/png;base64,{b64encode(self.file).decode()}"
        files = [{"type": "file", "mediaType": "image/png", "url": url}] if self.file else []
        return [{"type": "text", "text": text}, *files]


@dataclass(eq=False)
class Chat:
    """A tree of messages. Message `seq` is `messages[seq - 1]`."""

    id: str
    metadata: Json
    messages: list[Message] = field(default_factory=list)
    head: int = 0
    thumbs: dict[int, int] = field(default_factory=dict)
    output_tokens: int = 0

    def branch(self) -> list[int]:
        """The seqs from the first message to the head."""
        seqs = [self.head]
        while seqs[-1]:
            seqs.append(self.messages[seqs[-1] - 1].parent)
        return seqs[-2::-1]

    def fork(self, fork_id: str, seq: int) -> "Chat":
        """A fork at a message of the active branch."""
        kept = {at for at in self.branch() if at <= seq}
        messages = [
            each if at in kept else Message(each.parent, each.role, "", is_erased=True)
            for at, each in enumerate(self.messages[:seq], 1)
        ]
        thumbs = {at: each for at, each in self.thumbs.items() if at in kept}
        return Chat(fork_id, dict(self.metadata), messages, seq, thumbs)

    def seqs(self) -> list[int]:
        """All messages, except those that a fork has left out."""
        return [at for at, each in enumerate(self.messages, 1) if each.marker]

    def children(self, seq: int) -> list[int]:
        return [at for at in self.seqs() if self.messages[at - 1].parent == seq]

    def newest_leaf(self, seq: int) -> int:
        below = {seq}
        for at, each in enumerate(self.messages, 1):
            if each.parent in below:
                below.add(at)
        return max(below)

    def files(self) -> Iterator[tuple[bytes, bool]]:
        """Each file that a message ever had, and whether one still has it."""
        kept = {each.file for each in self.messages if not each.is_erased}
        return ((file, file in kept) for file in {each.file for each in self.messages} if file)

    def compare_record(self, found: Json) -> None:
        expect((found["last_seq"], found["head_seq"]), (len(self.messages), self.head), "seqs")
        expect(found["metadata"], self.metadata, "metadata")
        used = sum(each["output_tokens"] for each in found.get("usage", {}).values())
        expect(used, self.output_tokens, "usage")
        self.compare_erased(found, "the record")

    def compare_page(self, page: Json) -> None:
        """`page` has the whole active branch."""
        seqs = self.branch()
        self.compare_messages(page["messages"], seqs)
        families = {str(seq): self.children(self.messages[seq - 1].parent) for seq in seqs}
        siblings = {seq: family for seq, family in families.items() if len(family) > 1}
        expect(page.get("siblings", {}), siblings, "siblings")

    def compare_messages(self, found: list[Json], seqs: list[int]) -> None:
        expect([each["seq"] for each in found], seqs, "the messages")
        for each in found:
            seq, wanted = each["seq"], self.messages[each["seq"] - 1]
            expect(each.get("parent", seq - 1), wanted.parent, f"the parent of {seq}")
            expect(each.get("erased", False), wanted.is_erased, f"the erasure of {seq}")
            expect((each["role"], each["parts"]), (wanted.role, wanted.parts()), f"message {seq}")
            thumbs = None if wanted.is_erased else self.thumbs.get(seq)
            expect(each.get("metadata", {}).get("thumbs"), thumbs, f"the feedback of {seq}")

    def compare_window(self, window: Json) -> None:
        """W1 to W3, and nothing of another branch or of an erased message."""
        check_window(window)
        expect(unanswered(window["messages"]), [], "calls without a result")
        branch = {seq: self.messages[seq - 1] for seq in self.branch()}
        kept = {seq: each for seq, each in branch.items() if not each.is_erased}
        shown = set(MARKER.findall(json.dumps(window["messages"])))
        expect(shown - {each.marker for each in kept.values()}, set(), "foreign text in the window")
        seqs = [each["seq"] for each in window["messages"] if each["seq"] in kept]
        expect(seqs, sorted(seqs), "the order of the window")
        if 1 in kept and kept[1].role == "system":
            expect(seqs[:1], [1], "the system message")
        if self.head in kept and not kept[self.head].call_id:
            expect(kept[self.head].marker in shown, True, "the head in the window")

    def compare_erased(self, found: Any, what: str) -> None:
        erased = {each.marker for each in self.messages if each.is_erased}
        expect(erased & set(MARKER.findall(json.dumps(found))), set(), f"erased text in {what}")
