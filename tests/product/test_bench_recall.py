"""The recall benchmark counts what its page says."""

import json
from pathlib import Path

import pytest

BENCH = Path(__file__).resolve().parents[2] / "bench"


@pytest.fixture(autouse=True)
def modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(BENCH / "recall"))
    monkeypatch.syspath_prepend(str(BENCH / "node"))


def test_a_question_needs_all_of_its_evidence_or_is_left_out(tmp_path: Path) -> None:
    import locomo

    sessions = {
        f"session_{number}": [{"dia_id": f"D{number}:1", "speaker": "Ann", "text": text}]
        for number, text in ((10, "Later."), (2, "At\nfirst."))
    }
    cases = [(["D2:1; D10:1"], 1), (["D2:1"], 5), (["D2:1", "D3:1"], 1), ([], 1)]
    qa = [{"question": "?", "evidence": ids, "category": kind} for ids, kind in cases]
    (tmp_path / "data").write_text(json.dumps({"conversation": sessions, "qa": qa}))

    data = locomo.read(tmp_path / "data")

    assert data.conversations == [["Ann: At\nfirst.", "Ann: Later."]]
    assert data.left_out == {locomo.NO_ANSWER: 1, locomo.NO_EVIDENCE: 2}
    (question,) = data.questions
    assert question.is_answered_by("#1 Ann: At first.\n#2 Ann: Later.")
    assert locomo.Question(0, "?", ("<b>",)).is_answered_by("&lt;b>")
    assert not question.is_answered_by("Ann: At … Ann: Later.")


def test_a_peer_fills_its_whole_budget_and_repeats_nothing() -> None:
    from recall_windows import peer_window

    assert peer_window([10] * 9, [8, 2, 0, 1], room=45, recalled=20) == {7, 8, 2, 0}
    assert peer_window([10] * 9, [2], room=45, recalled=20) == {6, 7, 8, 2}


def test_a_cache_serves_only_the_unchanged_beginning() -> None:
    from recall_windows import price

    assert price(["a", "b", "c"], ["a", "x", "c"], [100, 4, 4]) == 10 + 10
