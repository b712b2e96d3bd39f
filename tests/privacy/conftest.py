"""The tests of this folder may be coroutines."""

import pytest

from context_node.http import openapi
from support.machine.coroutines import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture(autouse=True)
def without_openapi(monkeypatch: pytest.MonkeyPatch) -> None:
    """Building the document would take most of each test's time."""
    monkeypatch.setattr(openapi, "document", lambda _routes, _version: b"{}")
