"""What reaches the forks of a chat, and what must leave them alone (H8)."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from support.random_chats.rules import require
from support.random_chats.snapshots import Message, Snapshot, of_kind, words_of


@dataclass(frozen=True, slots=True)
class Origin:
    """How a chat came about."""

    source: str | None
    """The chat that it was forked from."""
    owner: str | None
    is_public: bool = False


def reached_from(id: str, origins: Mapping[str, Origin]) -> Iterator[str]:
    """Yield the forks of the same owner, and their forks. A chat without an owner reaches only its
    public ones. `origins` has the chats that exist."""
    for fork, origin in origins.items():
        if origin.source == id and origin.owner == origins[id].owner:
            if origin.owner is not None or origin.is_public:
                yield fork
            yield from reached_from(fork, origins)


def check_fork(source: Snapshot, seq: int, fork: Snapshot) -> None:
    """A fork has the branch that ends at `seq`, and no word of any other."""
    path = source.path(seq)
    lost = sorted(words_of(path) - words_of(fork.page))
    require(not lost, "COPY", f"a fork at {seq} lacks {lost}")
    # The node may have had more of an open answer in its memory.
    is_open = any(each.is_unfinished for each in path)
    added = of_kind(words_of(fork.messages) - words_of(path), "qcrnsh" if is_open else "qacrnsh")
    require(not added, "COPY", f"a fork at {seq} has {added} of another branch")


def check_copy(source: tuple[Snapshot, Snapshot], copy: tuple[Snapshot, Snapshot]) -> None:
    """What a round has taken from a chat is gone from a fork that it reaches. Each pair has the
    snapshots before and after."""
    erased = words_of(source[0].messages) - words_of(source[1].messages)
    left = sorted(erased & words_of(copy[1].messages))
    require(not left, "COPY", f"the erased {left} stay in a fork")
    withdrawn = _withdrawn(source[1]) - _withdrawn(source[0])
    left = sorted(withdrawn & words_of(at for at in copy[1].messages if not at.is_hidden))
    require(not left, "COPY", f"the withdrawn {left} stay in a fork")
    taken = _newly_erased(*source)
    for message in _newly_erased(*copy):
        is_copied = any(at.seq == message.seq or {*at.words} & {*message.words} for at in taken)
        is_blank = not (message.words or message.has_text)
        # The source may have lost a message earlier, whose erasure is now repeated.
        is_repeated = (
            message.seq <= len(source[0].messages) and source[0].messages[message.seq - 1].is_erased
        )
        sentence = f"{message.seq} is erased in a fork, but was not copied from an erased message"
        require(is_copied or is_blank or is_repeated, "COPY", sentence)


def check_untouched(old: Snapshot, new: Snapshot, about: str) -> None:
    """Nothing travels to a fork's source, or to the chats of others."""
    require(new.view, "COPY", f"{about} is gone")
    changed = [
        before.seq
        for before, after in zip(old.messages, new.messages, strict=False)
        if _content(before) != _content(after)
    ]
    require(not changed, "COPY", f"{changed} have changed in {about}")


def _withdrawn(now: Snapshot) -> set[str]:
    return set(of_kind(words_of(at for at in now.messages if at.is_withdrawn), "qas"))


def _newly_erased(old: Snapshot, new: Snapshot) -> list[Message]:
    pairs = zip(old.messages, new.messages, strict=False)
    return [before for before, after in pairs if after.is_erased and not before.is_erased]


def _content(message: Message) -> Message:
    """The node ends a draft that a fork has copied."""
    return replace(message, ending=None, is_unfinished=False, tool_parts=())
