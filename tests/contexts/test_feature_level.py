"""The feature level of a cluster: its first node sets it, it rises only when every member
understands it, and it never falls."""

import pytest

from context_node.state.api.errors import Unprocessable
from context_node.state.shard.cluster_state import (
    ClusterState,
    MarkNode,
    RaiseLevel,
    RegisterNode,
)
from context_node.state.shard.commands import (
    NEWEST,
    NEWEST_RULES,
    SINCE,
    Compare,
    Purge,
    command_revision,
)


def registered(*revisions: int) -> ClusterState:
    state = ClusterState()
    for position, revision in enumerate(revisions):
        state.apply(RegisterNode(1, f"store {position}", f"n{position}", "p:1", "", "", revision))
    return state


def test_the_first_node_sets_the_feature_level() -> None:
    assert registered(3).level == 3


def test_a_new_node_must_understand_the_feature_level() -> None:
    state = registered(2)
    with pytest.raises(Unprocessable, match="Node old understands feature level 1") as refused:
        state.apply(RegisterNode(1, "old", "old", "p:1", "", "", 1))
    assert refused.value.details == {"level": 2}
    assert len(state.nodes) == 1
    state.apply(RegisterNode(1, "new", "new", "p:1", "", "", 3))
    assert state.level == 2


def test_the_level_rises_only_when_every_member_understands_it() -> None:
    state = registered(1, 1, 2)
    with pytest.raises(Unprocessable, match="n1") as refused:
        state.apply(RaiseLevel(1, 0, 2))
    assert refused.value.details == {"nodes": ["n0", "n1"]}
    for position in (0, 1):
        state.apply(RegisterNode(1, f"store {position}", f"n{position}", "p:1", "", "", 2))
    for _ in range(2):
        state.apply(RaiseLevel(1, 0, 2))
        assert state.level == 2
    with pytest.raises(Unprocessable, match="cannot be lowered"):
        state.apply(RaiseLevel(1, 0, 1))


def test_a_downgraded_node_keeps_the_level_down() -> None:
    state = registered(1, 2)
    state.apply(RegisterNode(1, "store 0", "n0", "p:1", "", "", 2))
    state.apply(RegisterNode(1, "store 1", "n1", "p:1", "", "", 1))
    with pytest.raises(Unprocessable, match="n1"):
        state.apply(RaiseLevel(1, 0, 2))


def test_a_removed_node_does_not_keep_the_level_down() -> None:
    state = registered(1, 2)
    state.apply(MarkNode(1, 0, 2, removed=True))
    with pytest.raises(Unprocessable):
        state.apply(RaiseLevel(1, 0, 2))
    state = registered(1, 2, 2)
    state.apply(RegisterNode(1, "store 0", "n0", "p:1", "", "", 1))
    state.apply(MarkNode(1, 0, 1, removed=True))
    state.apply(RaiseLevel(1, 0, 2))
    assert state.level == 2


def test_an_older_administrator_cannot_raise_the_level() -> None:
    state = registered(1)
    state.apply(RegisterNode(1, "store 0", "n0", "p:1", "", "", 2))
    state.apply(MarkNode(1, 7, 1, cordoned=True))
    with pytest.raises(Unprocessable, match="newer administrator"):
        state.apply(RaiseLevel(1, 6, 2))


def test_level_and_revisions_are_stored() -> None:
    state = registered(2, 3)
    again = ClusterState.decode(state.encode())
    assert (again.level, [node.revision for node in again.members]) == (2, [2, 3])


def test_every_command_has_a_revision_that_this_version_understands() -> None:
    assert {command_revision(Compare(1, "m")), command_revision(Purge("c", 1, NEWEST_RULES))} == {1}
    assert all(1 < revision <= NEWEST for revision in SINCE.values())
