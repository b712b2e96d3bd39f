"""The tree of a history, and what a switch of the branch does to the window."""

from random import Random

import pytest
from msgspec.structs import replace

from context_node.jobs.backup.row_checks import parse_record
from context_node.state.api.errors import Unprocessable
from context_node.state.apply.checks import window_basis
from context_node.state.shard.branches import Tree, seqs_in
from context_node.state.shard.commands import SwitchBranch
from context_node.state.shard.context import encode_record, read_record
from context_windows.window.items import message_items
from support.contexts.window_messages import RULES, assistant, call, result, system, user
from support.disks.stored_shard import StoredShard, error, fill
from support.disks.switched_shard import new_head, switch


@pytest.mark.parametrize("seed", range(20))
def test_a_tree_answers_like_a_table_of_all_parents(seed: int) -> None:
    rng, last = Random(seed), 25
    parents = {seq: rng.choice((seq - 1, rng.randrange(seq))) for seq in range(1, last + 1)}
    tree = Tree(tuple((seq, parent) for seq, parent in parents.items() if parent != seq - 1))
    paths: dict[int, list[int]] = {0: []}
    for seq, parent in parents.items():
        paths[seq] = [*paths[parent], seq]

    for seq, path in paths.items():
        branch, other, count = tree.branch(seq), rng.randint(0, last), rng.randint(1, 4)
        assert [each for each in paths if each in branch] == path
        assert (
            list(seqs_in(branch.after(other, count))) == [at for at in path if at > other][:count]
        )
        assert (
            list(seqs_in(branch.before(other, count))) == [at for at in path if at < other][-count:]
        )
        assert branch.shared_seq(tree.branch(other)) == max({*path} & {*paths[other]}, default=0)
        assert tree.newest_leaf(seq, last) == max(at for at in paths if seq in (0, *paths[at]))
        children = [at for at in parents if parents[at] == seq]
        assert tree.children(seq, last) == children
        assert tree.siblings(children) == dict.fromkeys(children * (len(children) > 1), children)


def test_w9_a_branch_has_the_window_that_it_had() -> None:
    shard = fill(StoredShard(), system(), token_budget=150)
    windows = {}
    for seq in range(2, 30):
        shard.append(user(20) if seq % 2 else assistant(20))
        windows[seq] = shard.window()["messages"]

    for seq in Random(1).sample(sorted(windows), len(windows)):
        switch(shard, seq)
        assert shard.window()["messages"] == windows[seq]


def test_a_command_to_regenerate_the_last_answer_has_no_messages() -> None:
    shard = fill(StoredShard(), user(), assistant(), user(), assistant())

    assert new_head(shard, "c", 3).messages == ()


def test_w3_a_pin_belongs_to_its_message_on_every_branch() -> None:
    shard = fill(StoredShard(), *[user(20) for _ in range(12)], token_budget=150)
    shard.pin(2)

    switch(shard, 1)
    shard.append(user(20))
    switch(shard, 11)
    assert shard.seqs()[:2] != [2, 3] and 2 in shard.seqs()

    shard.pin(2, False)
    switch(shard, 12)
    context = shard.context("c")
    assert context is not None and not any(
        item.pinned for item in message_items(context.window.items)
    )


def test_w3_a_system_message_that_replaces_the_first_question_stays() -> None:
    shard = fill(StoredShard(), user(), assistant(), token_budget=150)
    shard.append(system(), parent=new_head(shard, "c", 0))
    switch(shard, 2)
    switch(shard, 3)

    for message in (system(), *[user(20) for _ in range(12)]):
        shard.append(message)

    assert shard.seqs()[:2] == [3, 4] and 5 not in shard.seqs()


def test_w2_a_result_never_finds_the_call_of_another_branch() -> None:
    shard = fill(StoredShard(), user(), call("a"))

    shard.append(result("a"), parent=new_head(shard, "c", 1))

    assert shard.seqs() == [1]


def test_a_switch_is_refused_after_a_rewrite_but_not_after_an_append() -> None:
    shard = fill(StoredShard(), user(), assistant(), user())

    def prepared() -> SwitchBranch:
        head, context = new_head(shard, "c", 2), shard.context("c")
        assert context is not None
        return SwitchBranch("c", shard.at_ms, RULES, head, basis=window_basis(context))

    stale = prepared()
    shard.pin(1)
    fresh = prepared()
    shard.append(assistant())

    error(shard.apply(stale)[0], "stale")
    shard.apply(fresh)
    assert shard.seqs() == [1, 2]


@pytest.mark.parametrize(
    "tree",
    [Tree(((2, 2),)), Tree(((3, 0), (2, 0))), Tree(((4, 0),)), Tree(head=3), Tree(pins=(9,))],
)
def test_s1_a_restore_refuses_a_tree_that_does_not_match_the_messages(tree: Tree) -> None:
    shard = fill(StoredShard(), user(), assistant(), user())
    shard.flush()
    meta, window = read_record(shard.records["c"][1])

    with pytest.raises(Unprocessable, match="branches"):
        parse_record(encode_record(replace(meta, tree=tree), window))
