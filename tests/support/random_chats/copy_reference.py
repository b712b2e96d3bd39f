"""What reaches the forks of a chat, and what must leave them alone (H8)."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from support.random_chats.rules import require
from support.random_chats.snapshots import Json, Message, Snapshot, of_kind, words_of


@dataclass(frozen=True, slots=True)
class Origin:
    """How a chat came about."""

    source: str | None
    """Its nearest ancestor that has not been purged."""
    owner: str | None
    is_public: bool = False
    """Whether it was made as a shared copy."""
    closed_by: frozenset[str] = frozenset()
    """The deleted chats that keep a shared copy private, and `PURGED` if one is gone for good."""


PURGED = "a purged chat"


def reached_from(id: str, origins: Mapping[str, Origin]) -> Iterator[str]:
    """Yield the forks of the same owner, and their forks. A chat without an owner reaches only its
    public ones. `origins` has the chats that exist."""
    for fork, origin in origins.items():
        if origin.source == id and origin.owner == origins[id].owner:
            if origin.owner is not None or origin.is_public:
                yield fork
            yield from reached_from(fork, origins)


def after_deletion(id: str, origins: Mapping[str, Origin], closer: str) -> dict[str, Origin]:
    """Return the origins after a chat's deletion, which closes its owner's shared copies."""
    closed = {fork: origins[fork] for fork in reached_from(id, origins) if origins[fork].is_public}
    changed = {fork: replace(at, closed_by=at.closed_by | {closer}) for fork, at in closed.items()}
    return {**origins, **changed}


def after_restore(id: str, origins: Mapping[str, Origin]) -> dict[str, Origin]:
    return {fork: replace(at, closed_by=at.closed_by - {id}) for fork, at in origins.items()}


def after_purge(id: str, origins: Mapping[str, Origin]) -> dict[str, Origin]:
    """The purged chat leaves, and its forks stay those of its source."""
    return {
        fork: replace(at, source=origins[id].source) if at.source == id else at
        for fork, at in after_deletion(id, origins, PURGED).items()
        if fork != id
    }


def check_visibility(id: str, origin: Origin, view: Json) -> None:
    """A shared copy is public unless a deletion has closed it, and no other chat ever is."""
    is_public = view["metadata"].get("visibility") == "public"
    state = "public" if is_public else "private"
    sentence = f"the fork {id} is {state}, and closed by {sorted(origin.closed_by)}"
    require(is_public == (origin.is_public and not origin.closed_by), "COPY", sentence)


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


def check_records(old: Snapshot, new: Snapshot) -> None:
    """A step names its answer and a copy its origin, and an erasure changes neither."""
    origins: dict[str, int] = {}
    for message in new.messages:
        step_of, origin = message.stored.get("step_of", {}), message.stored.get("copy_of")
        if message.turn:
            named = step_of.get("turn"), step_of.get("joined"), step_of.get("regenerate")
            marks = message.turn, message.joined, message.regeneration
            require(named == marks, "RECORD", f"{message.seq} names the answer {named}")
        # A worker may send a result again, and then it is no copy that the node has made.
        for word in of_kind(message.words, "qacns"):
            first = origins.setdefault(word, origin or message.seq)
            sentence = f"{message.seq} has {word} of {first}, but names the origin {origin}"
            require(first == (origin or message.seq), "RECORD", sentence)
    for before, after in zip(old.messages, new.messages, strict=False):
        if after.is_erased and not before.is_unfinished:
            lost = [
                at for at in ("step_of", "copy_of") if at in before.stored.keys() - after.stored
            ]
            require(not lost, "RECORD", f"the tombstone {after.seq} has lost its {lost}")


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
