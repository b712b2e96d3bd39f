"""Fixtures of the tests of formats."""

import subprocess

import pytest

from formats import validators
from support.machine.coroutines import pytest_pyfunc_call
from support.machine.missing import skip_outside_ci

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture(scope="session")
def installed_validators() -> None:
    """The validators' packages, installed at the first use (half a gigabyte, once)."""
    try:
        validators.install()
    except (subprocess.CalledProcessError, FileNotFoundError) as error:
        skip_outside_ci(
            f"the validators' packages could not be installed from PyPI and npm: {error}"
        )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave the tests with validators to `make test-all`: they download their packages."""
    for item in items:
        if "installed_validators" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.slow)
