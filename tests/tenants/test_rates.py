"""The token buckets of API keys, with a clock that the tests set."""

from contextlib import suppress

import pytest

from context_node.admission.rates import BURST_S, KeyRates
from context_node.state.api.errors import RateLimited


def admitted(rates: KeyRates, rate: float, now_s: float, count: int, key: str = "a") -> int:
    found = 0
    for _ in range(count):
        with suppress(RateLimited):
            rates.take(key, rate, now_s)
            found += 1
    return found


@pytest.mark.parametrize(("rate", "burst"), [(0.01, 1), (1, 2), (10, 20), (300, 600)])
def test_an_idle_key_has_one_burst_and_a_retry_at_the_given_time_works(
    rate: float, burst: int
) -> None:
    rates = KeyRates()
    for now_s in (0.0, 86_400.0):
        assert admitted(rates, rate, now_s, 1000) == burst
    with pytest.raises(RateLimited) as refusal:
        rates.take("a", rate, now_s)

    assert admitted(rates, rate, now_s, 1, key="other") == 1
    assert admitted(rates, rate, now_s + refusal.value.details["retry_after_s"], 1) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("used", [1, 2, 5])
def test_the_rate_holds_for_the_cluster_however_many_nodes_a_client_uses(used: int) -> None:
    nodes, rate, seconds, total = [KeyRates() for _ in range(5)], 20, 30, 0
    for tick in range(seconds * 50):
        total += sum(admitted(node, rate, tick / 50, 2) for node in nodes[:used])
        for node in nodes:
            reports = node.take_reports()
            for other in nodes:
                if other is not node:
                    other.receive(reports, tick / 50)

    assert total == pytest.approx(rate * (seconds + BURST_S), abs=2 * used)
