"""What a context keeps of each of its files."""

import msgspec


class HeldFile(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A file of a context."""

    size_bytes: int
    media_type: str
    """As in the first message that had the file."""
    seqs: tuple[int, ...]
    """The messages that have it, ascending; at least one."""
