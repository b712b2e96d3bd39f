"""Answers in progress while leaders and writers are killed."""

import asyncio
from pathlib import Path

import pytest

from support.clients.typescript_client import build_client
from support.fault_runs.answer_run import WAYS, AnswerRun
from support.fault_runs.machines import logs_on_error
from support.machine.missing import skip_outside_ci

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.crash, pytest.mark.timeout(900)]

ROUNDS = 4


def test_h8_h9_no_answer_is_lost_no_reader_hangs_and_no_erased_text_is_sent(tmp_path: Path) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    run = AnswerRun(tmp_path, seed=1)
    with logs_on_error(tmp_path):
        asyncio.run(run.play(ROUNDS))
    chats = ROUNDS * len(WAYS) * 4
    assert run.outcomes == {"completed": chats, "abandoned": chats, "erased": chats}
