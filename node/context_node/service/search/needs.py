"""Finds the messages without which a recalled one would mislead, by the rules of a note (W20)."""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from itertools import chain

from context_node.service.search.quotes import Quoter, Said
from context_node.state.shard.branches import Branch, seqs_in
from context_node.state.window.recalled_blocks import ONLY_NEEDED, Place, Quote, with_needs
from context_windows.compaction.passages import corrections, is_decision, needs_question, repeats
from context_windows.window.sentences import asks


def neighbours(branch: Branch, seqs: Iterable[int]) -> set[int]:
    """Return the message before each of these, and the two after it."""
    return {at for seq in seqs for at in seqs_in([*branch.before(seq, 1), *branch.after(seq, 2)])}


def without_offers(quotes: list[Quote], read: Mapping[Place, Said], question: str) -> list[Quote]:
    """Leave out the model's old questions if the user says yes or no. The block stands directly
    before that reply, so one of them would pass for what the user decides."""
    if not is_decision(question):
        return quotes
    offers = {at for at, said in read.items() if said.role == "assistant" and asks(said.text)}
    return [quote for quote in quotes if quote.place not in offers]


def with_needed(
    quotes: Iterable[Quote],
    read: Mapping[Place, Said],
    branch: Branch,
    shown: Container[Place],
    quoter: Quoter,
) -> tuple[list[Quote], tuple[tuple[Place, tuple[Place, ...]], ...]]:
    """Return the quotes with those that they need among the messages that were `read`, and
    `Candidates.needs`. `branch` is that of the context's own messages, and `shown` has those of
    its window."""
    direct = _direct_needs(read.values(), branch)
    needs = {place: tuple(sorted(needed)) for place, needed in direct.items() if needed}
    found = {quote.place: quote for quote in quotes}
    groups = [with_needs(place, needs, shown) for place in found]
    for place in dict.fromkeys(chain(*[group[1:] for group in groups])):
        known = found.get(place)
        # A shorter quote might lack the sentence for which it is needed.
        if known is None or known.is_excerpt:
            score = ONLY_NEEDED if known is None else known.score
            found[place] = quoter.quote(read[place], score, may_shorten=False)
    return [*found.values()], tuple([(place, needs[place]) for place in found if place in needs])


def _direct_needs(read: Collection[Said], branch: Branch) -> dict[Place, set[Place]]:
    needs, by_place = defaultdict[Place, set[Place]](set), {each.place: each for each in read}
    statements = sorted([at for at in read if at.role == "user"], key=lambda at: (at.at, at.seq))
    for said, later in zip(statements, corrections([at.text for at in statements]), strict=True):
        needs[said.place] = {statements[at].place for at in later}
    corrected = {place: set(later) for place, later in needs.items()}
    for said in read:
        earlier = [said.seq - 1] if said.source else seqs_in(branch.before(said.seq, 1))
        for before in filter(None, [by_place.get((said.source, seq)) for seq in earlier]):
            if before.role != "tool" and needs_question(said.text, before.text):
                needs[said.place].add(before.place)
            changes = corrected.get(before.place, set())
            if changes and said.role == "assistant" and repeats(said.text, before.text):
                needs[said.place] |= changes
    return needs
