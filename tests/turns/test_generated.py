"""Random users and workers break no rule of turns (H10); see `support.turns.reference`."""

from pathlib import Path

import pytest

from context_node.service.answers import drafts
from support.machine.effort import seeds
from support.nodes.in_process import run
from support.turns.sites import play_on_one_node, play_on_three_nodes

pytestmark = pytest.mark.generated

ROUNDS = 150


def test_h10_a_short_random_chat_keeps_the_rules(tmp_path: Path) -> None:
    seen = play_on_one_node(tmp_path, 1, 50)

    assert {"begin: waiting", "write: completed", "write: stopped", "run_tools"} <= seen.keys()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40))
def test_h10_random_chats_keep_the_rules_in_every_format(tmp_path: Path, seed: int) -> None:
    play_on_one_node(tmp_path, seed, ROUNDS)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.parametrize("seed", seeds(12))
def test_h10_random_chats_keep_the_rules_while_leaders_change(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 0.04)

    run(play_on_three_nodes(tmp_path, seed, ROUNDS), deadline_s=600)
