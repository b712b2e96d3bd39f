"""The pauses between retries."""

from context_node.base.backoff import Backoff

BACKOFF = Backoff(first_s=0.5, max_s=3.0)


def test_pauses_double_up_to_their_maximum_however_long_an_outage_lasts() -> None:
    assert [BACKOFF.pause_s(retry) for retry in (0, 1, 2, 3, 10**6)] == [0.5, 1, 2, 3, 3]


def test_jitter_shortens_a_pause_by_at_most_half() -> None:
    assert [BACKOFF.pause_s(2, jitter) for jitter in (0, 0.5, 1)] == [1, 1.5, 2]
