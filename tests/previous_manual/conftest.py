"""Fixtures of the tests of an earlier manual."""

import shutil

import pytest

from support.clients.typescript_client import CLIENT, install
from support.machine.missing import skip_outside_ci


@pytest.fixture(scope="session")
def programs() -> None:
    """Helm, and the TypeScript compiler."""
    if not (shutil.which("helm") and shutil.which("npm")):
        skip_outside_ci("helm or Node.js is not installed; `make test` installs them")
    if missing := install(CLIENT):
        skip_outside_ci(missing)
