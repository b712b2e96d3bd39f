"""Makes `os.fork` wait for the library's calls in other threads.

A child process has only the thread that forked. A lock that another thread held stays locked there
for good, and what that thread was changing stays half-changed. A call takes more locks than the
library's own: those of lazy imports, of `cached_property` in Python 3.11, and of tiktoken. So a
fork waits until no call runs, and new calls wait for the fork.
"""

# A fork runs the newest hooks first. Ours must precede that of logging, which takes a lock that a
# running call may need.
import logging  # noqa: F401
import os
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

_entrance = threading.RLock()
"""Held during a fork, so that no call begins."""

_calls: dict[int, AbstractContextManager[bool]] = {}
"""For each thread that is in a call, a lock that it holds until the call ends."""


@contextmanager
def delaying_forks() -> Iterator[None]:
    """No other thread forks inside this block. Any number of threads can be in it at once."""
    thread = threading.get_ident()
    if thread in _calls:
        yield
        return
    call = threading.RLock()
    with call:
        try:
            with _entrance:
                _calls[thread] = call
            yield
        finally:
            _calls.pop(thread, None)


def _wait_for_calls() -> None:
    _entrance.acquire()
    for call in _calls.copy().values():
        with call:
            pass


def _resume_parent() -> None:
    _entrance.release()


def _resume_child() -> None:
    global _entrance
    _entrance = threading.RLock()


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(
        before=_wait_for_calls, after_in_parent=_resume_parent, after_in_child=_resume_child
    )
