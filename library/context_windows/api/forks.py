"""Makes `os.fork` wait until no other thread is inside a call to the library.

A child process inherits only the thread that forked. A lock that another thread held stays locked
forever in the child, and data that it was changing stays half-changed. Resetting our own locks is
not enough, because a call also takes the locks of lazy imports and of tiktoken.
So a fork waits for running calls, and new calls wait for the fork.
"""

# Fork hooks run in reverse order of registration. Importing logging first makes our hook run before
# logging's, which takes a lock that a running call may need.
import logging  # noqa: F401
import os
import threading
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, contextmanager

_entrance = threading.RLock()
"""The lock that is held during a fork, so that no new library call can start."""

_calls: dict[int, AbstractContextManager[bool]] = {}
"""Maps each thread that is inside a library call to a lock that it holds until the call ends."""


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Make `os.fork` in other threads wait until this block ends. Any number of threads can be
    inside the block at once."""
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


def steps_delaying_forks[Result](
    steps: Generator[None, None, Result],
) -> Generator[None, None, Result]:
    """Run each step of a generator inside `delaying_forks`. A fork may happen between two steps,
    so the generator must hold no lock when it yields."""
    while True:
        with delaying_forks():
            try:
                next(steps)
            except StopIteration as end:
                result: Result = end.value
                return result
        yield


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
