"""A pytest plugin that records the commands which the tests' state machines apply.

`freeze_logs.py` chooses among these logs. `RECORDED_LOGS` names the folder for them.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import Command, encode_command

ENTRIES_MAX, BYTES_MAX = 300, 300_000
"""A longer log is cut there, because `make test` replays the chosen ones."""
LOGS_PER_TEST = 4

_recorded = Counter[str]()


@pytest.fixture(autouse=True)
def _record_logs(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    logs = defaultdict[Machine, list[tuple[int, bytes]]](list)
    sizes, apply = Counter[Machine](), Machine.apply

    def record(machine: Machine, index: int, command: Command, *more: Any) -> Any:
        sizes[machine] += len(data := encode_command(command))
        if len(logs[machine]) < ENTRIES_MAX and sizes[machine] <= BYTES_MAX:
            logs[machine].append((index, data))
        return apply(machine, index, command, *more)

    monkeypatch.setattr(Machine, "apply", record)
    yield
    test = request.node.originalname
    distinct = {tuple(log) for log in logs.values() if log}  # Replicas have the same log.
    for log in sorted(distinct, key=len, reverse=True)[: LOGS_PER_TEST - _recorded[test]]:
        _recorded[test] += 1
        path = Path(os.environ["RECORDED_LOGS"], f"{test}-{_recorded[test]}")
        path.write_bytes(msgspec.msgpack.encode(log))
