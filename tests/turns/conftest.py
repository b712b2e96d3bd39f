"""The tests of this folder may be coroutines."""

import pytest

from context_node.http.handlers import live
from support.machine.coroutines import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture(autouse=True)
def patient_live_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a report may time out. A client repeats it, but these tests do not."""
    monkeypatch.setattr(live, "TURN_TIMEOUT_S", 60)
