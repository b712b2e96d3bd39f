"""Random users, staff and workers break no rule of a chat; see `support.random_chats`."""

import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from context_node.service.answers.live import drafts
from support import random_chats
from support.machine.effort import seeds
from support.nodes.in_process import run
from support.random_chats.sites import play_on_one_node, play_on_three_nodes
from support.random_chats.uses import all_uses

pytestmark = pytest.mark.generated

ROUNDS = 150

QUICK_SEEDS = 19, 35, 41, 45, 61, 64, 92
"""Those of `make test`. They were chosen to use every route and the most kinds of request."""

SPARE_SEEDS = range(12)
"""These are played too if a change of the actions makes another seed miss what it had."""

NOT_OF_ONE_CHAT = {
    "remember": "A profile belongs to a user. tests/mixed/test_across_chats.py generates those.",
    "forget": "The same.",
    "mergeUser": "It is about all chats of a user, see tests/privacy/test_user_merges.py.",
    "addUsage": "It counts a model's call that belongs to no chat.",
    "restoreContext": "It is a part of a restore, which the chats meet as a whole.",
}
"""The routes that write, and that a random chat need not use."""


@cache
def played(seed: int) -> Counter[str]:
    with TemporaryDirectory() as folder:
        return play_on_one_node(Path(folder), seed, ROUNDS)


@pytest.mark.parametrize("seed", QUICK_SEEDS)
def test_h8_h10_h11_w3_w11_a_random_chat_keeps_the_rules(seed: int) -> None:
    assert played(seed)["step"]


@pytest.mark.parametrize("use", sorted(all_uses() - NOT_OF_ONE_CHAT.keys()))
def test_random_chats_use_every_route_and_every_kind_of_request(use: str) -> None:
    is_used = any(played(seed)[use] for seed in (*QUICK_SEEDS, *SPARE_SEEDS))

    assert is_used, f"Give {use} an action and a rule in tests/support/random_chats."


def test_the_references_import_nothing_of_the_product() -> None:
    folder = Path(random_chats.__file__).parent
    names = [path.stem for path in folder.glob("*_reference.py")]
    modules = ", ".join(f"support.random_chats.{name}" for name in names)
    program = f"import sys, {modules}; print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", program], cwd=folder.parents[1])

    assert len(names) >= 5
    assert not [name for name in loaded.split() if name.startswith(b"context_")]


def test_only_routes_that_exist_are_exempt() -> None:
    assert NOT_OF_ONE_CHAT.keys() <= all_uses()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(100))
def test_h10_h11_many_random_chats_keep_the_rules(seed: int) -> None:
    assert played(seed)["step"]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.parametrize("seed", seeds(12))
def test_h10_h11_random_chats_keep_the_rules_while_leaders_change(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 0.04)

    run(play_on_three_nodes(tmp_path, seed, ROUNDS), deadline_s=600)
