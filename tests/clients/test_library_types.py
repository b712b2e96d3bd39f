"""mypy and pyright find wrong calls of the library, and keep the types of the real SDKs."""

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, get_args, get_type_hints

import msgspec
import pytest

from context_windows import FitOptions, fit
from context_windows.api import options
from context_windows.compaction import strategies
from support.machine.environments import PYTHON_SDKS, ROOT

CALLS = ROOT / "tests/library/typed_calls.py"
PYTHON = PYTHON_SDKS.folder / "bin/python"
WRONG = {n for n, line in enumerate(CALLS.read_text().splitlines(), 1) if line.endswith("# wrong")}


def output(*command: str | Path, folder: Path) -> str:
    PYTHON_SDKS.install()
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout


@pytest.mark.slow
@pytest.mark.full
def test_mypy_finds_exactly_the_wrong_calls(tmp_path: Path) -> None:
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = True\nmypy_path = {ROOT / 'library'}\n")
    cache = f"--cache-dir={PYTHON_SDKS.folder / 'mypy'}"  # Reading the SDKs takes half a minute.
    flags = "--follow-imports=silent", f"--python-executable={PYTHON}", cache
    said = output(sys.executable, "-m", "mypy", *flags, CALLS, folder=tmp_path)
    assert set(map(int, re.findall(r"typed_calls.py:(\d+): error", said))) == WRONG, said


@pytest.mark.slow
@pytest.mark.full
def test_pyright_finds_exactly_the_wrong_calls(tmp_path: Path) -> None:
    settings = {"extraPaths": [str(ROOT / "library")], "reportUnnecessaryComparison": "error"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    flags = "--outputjson", "--pythonpath", PYTHON
    said = output(PYTHON, "-m", "pyright", *flags, CALLS, folder=tmp_path)
    found = json.loads(said)["generalDiagnostics"]
    assert {each["range"]["start"]["line"] + 1 for each in found} == WRONG, said


def test_the_overloads_of_fit_take_all_its_arguments() -> None:
    hints = get_type_hints(fit)
    optional = inspect.signature(fit).parameters.keys() - {"messages", "model", "format"}
    assert {name: hints[name] for name in optional} == get_type_hints(FitOptions)


@pytest.mark.parametrize("policy", get_args(options.Policy)[1:])
def test_the_type_of_a_policy_has_the_options_that_its_strategy_takes(policy: Any) -> None:
    hints = get_type_hints(policy)
    for name in get_args(hints["strategy"]):
        taken = {each.name for each in msgspec.structs.fields(strategies._CONFIGS[name])}
        assert get_type_hints(hints["config"]).keys() == taken - {"skip_kinds"}  # an alias
