"""Decides which examples the property tests draw.

In `make test`, a test draws the same examples in every run. The long tests pass
`--hypothesis-seed` to get new ones. No example is saved between runs: add one that fails to its
test, with `@example`.
"""

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers


def configure_examples(*, has_seed: bool) -> None:
    """Call this before the modules of the tests are imported."""
    settings.register_profile(
        "contextstore",
        derandomize=not has_seed,
        database=None,
        deadline=None,
        print_blob=True,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("contextstore")
    # Hypothesis also draws from the literals of the imported modules of the product, so a test's
    # examples would depend on the tests that ran before it. No setting turns that off (6.170).
    providers._get_local_constants = lambda: providers._local_constants
