"""Shows the progress of a long command on standard error. A terminal gets a progress bar, and a log
file gets a plain line every few seconds."""

import sys
import time
from typing import Self

from tqdm import tqdm  # type: ignore[import-untyped]

LINE_EVERY_S = 5.0
"""Minimum interval between progress lines when the output is not a terminal."""


class ProgressBar:
    """A context manager that shows progress towards `total`, which is None if unknown. Pass
    `unit="B"` to count bytes."""

    def __init__(self, what: str, total: int | None, *, unit: str, quiet: bool) -> None:
        self._what = what
        self._total = total
        self._quiet = quiet
        self._done = 0
        self._last_line_s = time.monotonic()
        self._bar = None
        if not quiet and sys.stderr.isatty():
            self._bar = tqdm(
                total=total,
                desc=what,
                unit=unit,
                unit_scale=unit == "B",
                unit_divisor=1024,
                file=sys.stderr,
                leave=False,
                dynamic_ncols=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        if self._bar is not None:
            self._bar.close()

    def reached(self, done: int, text: str) -> None:
        """Set the progress to `done`, and show `text` next to it."""
        advance, self._done = done - self._done, done
        if self._bar is not None:
            self._bar.set_postfix_str(text, refresh=False)
            self._bar.update(advance)
        elif not self._quiet and time.monotonic() - self._last_line_s >= LINE_EVERY_S:
            self._last_line_s = time.monotonic()
            share = f" {100 * done // self._total} %," if self._total else ""
            self.say(f"{self._what}:{share} {text}")

    def say(self, line: str) -> None:
        """Print a message without disturbing the progress bar. It is printed even in quiet mode, so
        use it for problems and results."""
        if self._bar is not None:
            self._bar.write(line, file=sys.stderr)
        else:
            print(line, file=sys.stderr, flush=True)
