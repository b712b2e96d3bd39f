"""A configuration that keeps failing is paused, and tried again."""

from context_node.jobs.summaries.runner import CIRCUIT_BACKOFF, FAILURES_MAX, FORGOTTEN_S, Circuits


def open_circuit(circuits: Circuits, config: str) -> None:
    for failures in range(1, FAILURES_MAX + 1):
        assert circuits.allows(config, 0)
        assert circuits.note(config, 0, has_failed=True) == (failures == FAILURES_MAX)


def test_after_a_pause_one_run_tries_again() -> None:
    circuits = Circuits()
    open_circuit(circuits, "a")
    assert not circuits.allows("a", CIRCUIT_BACKOFF.first_s - 1) and circuits.allows("b", 0)
    assert circuits.allows("a", CIRCUIT_BACKOFF.first_s) and not circuits.allows(
        "a", CIRCUIT_BACKOFF.first_s
    )
    circuits.note("a", CIRCUIT_BACKOFF.first_s, has_failed=False)
    assert circuits.allows("a", CIRCUIT_BACKOFF.first_s) and not circuits.open_count(
        CIRCUIT_BACKOFF.first_s
    )


def test_a_configuration_that_is_not_used_any_more_does_not_count_for_ever() -> None:
    circuits = Circuits()
    open_circuit(circuits, "a")
    assert circuits.open_count(CIRCUIT_BACKOFF.first_s) == 1
    assert circuits.open_count(CIRCUIT_BACKOFF.first_s + FORGOTTEN_S) == 0
