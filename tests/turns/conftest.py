"""The tests of this folder may be coroutines."""

from support.machine.coroutines import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]
