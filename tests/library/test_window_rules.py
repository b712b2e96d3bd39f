"""The promises of the default window, judged by a checker that shares no code with compaction."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from context_windows import fit, tokens
from support.contexts.window_checker import faults_in, generated
from support.releases.builds import python_of

pytestmark = pytest.mark.filterwarnings("ignore::context_windows.FitWarning")
MORE_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 40)]


@pytest.mark.parametrize("seed", [*range(4), *MORE_SEEDS])
def test_w15_w16_w17_w18_hold_in_generated_chats(seed: int) -> None:
    assert set(faults_in(*generated(seed))) == {("calls", "")}


@pytest.mark.slow
@pytest.mark.full
def test_the_checker_finds_each_fault_in_release_0_2() -> None:
    checker = [python_of("0.2"), "-m", "support.contexts.window_checker"]
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    assert all(json.loads(subprocess.check_output(checker, env=environment)).values())


@pytest.mark.parametrize("tokenizer", ["o200k_base", "cl100k_base", "claude-4.7-estimate"])
def test_w1_a_note_has_no_more_tokens_than_it_is_charged(tokenizer: str) -> None:
    for seed in range(6):
        messages, budget = generated(seed)
        window = fit(messages, model="gpt-5", tokenizer=tokenizer, budget=budget, format="parts")
        notes = [each for each in window.messages if each["seq"] is None]
        assert notes
        for note in notes:
            assert 4 + sum(tokens.count_parts(tokenizer, note["parts"], "")) <= note["token_count"]
