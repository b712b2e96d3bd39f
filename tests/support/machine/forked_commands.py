"""Runs `contextstore` in forks of a process that has imported the product already.

Most tests need a node and not its start. A new interpreter needs over a second of CPU time to
import the modules and to load the tokenizer, a fork some milliseconds. The forks come from Python's
own fork server (https://docs.python.org/3/library/multiprocessing.html#contexts-and-start-methods).
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing import forkserver, get_context, reduction
from pathlib import Path
from threading import Lock
from typing import Any

TESTS = Path(__file__).parents[2]

_context = get_context("forkserver")
_starting = Lock()


def _start_server() -> None:
    """Start the fork server, unless it runs. Its imports need the folder of the tests."""
    with _starting:
        before = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(TESTS), before)))
        try:
            _context.set_forkserver_preload(["support.machine.preloaded_node"])
            forkserver.ensure_running()
        finally:
            if before is None:
                del os.environ["PYTHONPATH"]
            else:
                os.environ["PYTHONPATH"] = before


class ForkedCommand:
    """A running `contextstore ARGUMENTS`, with the methods of `subprocess.Popen` that tests use.

    `files` are the descriptors of its standard input, output and error. The process leads its own
    group, as with `start_new_session`.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        files: Sequence[int],
        environment: Mapping[str, str],
        cwd: Path | None = None,
    ) -> None:
        _start_server()
        self._process = _context.Process(
            target=_run,
            args=(list(arguments), [_Sent(file) for file in files], dict(environment), cwd),
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self._process.exitcode
        if code is None:
            raise subprocess.TimeoutExpired("contextstore", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        if self._process.exitcode is None:
            with suppress(ProcessLookupError):  # It has ended, but its code is still on the way.
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class _Sent:
    """A descriptor that goes to the new process."""

    def __init__(self, file: int) -> None:
        self._file = file

    def __reduce__(self) -> Any:
        return _received, (reduction.DupFd(self._file),)


def _received(sent: Any) -> int:
    return int(sent.detach())


def _run(
    arguments: list[str], files: list[int], environment: dict[str, str], cwd: Path | None
) -> None:
    """The life of the new process."""
    os.setsid()
    for index, file in enumerate(files):
        os.dup2(file, index)
        os.close(file)
    # As after a real start: standard input is open again, and text goes out at once.
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(write_through=True)  # type: ignore[union-attr]
    os.environ.clear()
    os.environ.update(environment)
    if cwd is not None:
        os.chdir(cwd)
    from context_node.cli import main

    main(args=arguments, prog_name="contextstore")
