"""The share of the generated examples that a test tries: a tenth in `make test`, all in
`make test-all`. The environment variable TEST_EFFORT changes it."""

import os

USUAL = 0.1
EFFORT = float(os.environ.get("TEST_EFFORT", USUAL))
"""From 0 to 1."""


def examples(count: int) -> int:
    """The share of `count`, but at least 10."""
    return max(10, round(count * EFFORT))


def seeds(count: int) -> range:
    """The share of `count` seeds of long runs, but at least one."""
    return range(max(1, round(count * EFFORT)))
