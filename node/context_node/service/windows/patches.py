"""A written window as JSON: whole, or as a patch to the window that a client has.

    pieces, is_patch = document.render(base)
    # {"messages": [what follows], …, "keep": {"messages": 412, "tools": true}, "base": "…"}

A base is a few marks. A mark is a number of elements and their digest, which also covers the name
of the member. So a base names content only: any node can check it, and a node keeps nothing about
its clients. A client keeps only what has the same digest here, so a patch is never wrong.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from context_node.service.windows.elements import DIGEST_BYTES, Elements, chained, empty_digest

Mark = tuple[int, bytes]
_MARK = Struct(f">I{DIGEST_BYTES}s")


class Member(NamedTuple):
    """A member that a client keeps whole or not at all, such as `tools`."""

    json: bytes
    digest: bytes


def member(name: str, json: bytes) -> Member:
    """The member with this name and value."""
    return Member(json, chained(empty_digest(name), json))


class Array:
    """A member of which a client keeps the beginning. It is valid until `settled` grows."""

    def __init__(self, settled: Elements, rest: Sequence[bytes]) -> None:
        self.name = settled.name.encode()
        self.count = len(settled) + len(rest)
        self._settled = settled
        self._rest = rest
        self._digests = list(accumulate(rest, chained, initial=settled.digest(len(settled))))

    def digest(self, count: int) -> bytes:
        """The digest of the first `count` elements."""
        later = count - len(self._settled)
        return self._settled.digest(count) if later < 0 else self._digests[later]

    def marks(self) -> list[Mark]:
        """The prefixes that a later window probably has. A new message often changes only the last
        element, and seldom a settled one."""
        counts = {len(self._settled), max(len(self._settled), self.count - 1), self.count}
        return [(count, self.digest(count)) for count in sorted(counts) if count]

    def kept_count(self, marks: Sequence[Mark]) -> int:
        """The length of the longest prefix that one of the marks names."""
        counts = [at for at, digest in marks if at <= self.count and self.digest(at) == digest]
        return max(counts, default=0)

    def read(self, position: int) -> list[bytes]:
        """The elements from this position on, with commas between them."""
        pieces = self._settled.read(position)
        if rest := self._rest[max(0, position - len(self._settled)) :]:
            pieces.append(b",".join([b"", *rest] if pieces else rest))
        return pieces


class Document:
    """A window's JSON object. `facts` is an object with the members that each response has."""

    def __init__(
        self, arrays: Sequence[Array], members: Mapping[str, Member], facts: bytes
    ) -> None:
        self._arrays = arrays
        # Sorted, because the order in which they were settled depends on the reads (W5).
        self._members = sorted(members.items())
        self._facts = facts
        digests = [each.digest(each.count) for each in arrays]
        digests += [each.digest for _, each in self._members]
        self.etag = f'"{blake2b(b"".join([*digests, facts]), digest_size=12).hexdigest()}"'

    def render(self, base: str | None) -> tuple[list[bytes], bool]:
        """The JSON in pieces, and whether the client keeps anything. Without a `base` it is the
        whole window and nothing else."""
        marks = _read_base(base) if base else []
        pieces: list[bytes] = [b"{"]
        keep: list[bytes] = []
        for array in self._arrays:
            count = array.kept_count(marks)
            pieces += [b'"%b":[' % array.name, *array.read(count), b"],"]
            if count:
                keep.append(b'"%b":%d' % (array.name, count))
        for name, (json, digest) in self._members:
            if (0, digest) in marks:
                keep.append(b'"%b":true' % name.encode())
            else:
                pieces += [b'"%b":' % name.encode(), json, b","]
        if base is not None:
            pieces.append(b'"keep":{%b},"base":"%b",' % (b",".join(keep), self._base()))
        pieces.append(self._facts[1:])
        return pieces, bool(keep)

    def _base(self) -> bytes:
        marks = [mark for array in self._arrays for mark in array.marks()]
        marks += [(0, each.digest) for _, each in self._members]
        packed = b"".join([_MARK.pack(*mark) for mark in marks])
        return urlsafe_b64encode(packed).rstrip(b"=") or b"none"


def _read_base(base: str) -> list[Mark]:
    """The marks in a base; none if no node has made it."""
    try:
        return list(_MARK.iter_unpack(urlsafe_b64decode(base + "==")))
    except (ValueError, StructError):
        return []
