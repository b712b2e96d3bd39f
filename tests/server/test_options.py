"""Options that are computed from several settings."""

import pytest

from context_node.base.config.settings import TOKENIZERS, ClusterOptions, HttpLimits, Settings
from context_node.cluster.nodes.endpoint import leader_wait_s
from context_node.server.options import NodeOptions, node_options
from context_windows import tokens


@pytest.mark.parametrize(
    ("tick_s", "timeout_s", "expected"),
    [
        (0.1, 30, 4.0),
        (0.01, 30, 3.0),
        (0.2, 30, 8.0),
        (5.0, 30, 15.0),
        (0.1, 1, 0.5),
    ],
)
def test_a_request_waits_for_two_elections_and_at_most_half_its_timeout(
    tick_s: float, timeout_s: float, expected: float
) -> None:
    assert leader_wait_s(ClusterOptions(raft_tick_s=tick_s), timeout_s) == pytest.approx(expected)


def test_the_largest_request_fits_into_the_queue_of_a_shard() -> None:
    options = node_options(Settings(limits=HttpLimits(batch_bytes_max=64 << 20)))
    assert options.proposal_queue_bytes_max == 64 << 20


def test_every_tokenizer_can_be_a_default() -> None:
    assert TOKENIZERS == tokens.TOKENIZERS


def test_the_default_model_decides_what_other_settings_leave_open() -> None:
    plain = NodeOptions().defaults
    assert (plain.model, plain.token_budget, plain.tokenizer) == ("", 8_192, "o200k_base")
    model = NodeOptions(default_model="gemini-3-pro").defaults
    assert (model.model, model.token_budget, model.tokenizer) == ("gemini-3-pro", 983_040, "gemma3")
    bounded = NodeOptions(default_model="gemini-3-pro", default_token_budget=9_000).defaults
    assert (bounded.token_budget, bounded.tokenizer) == (9_000, "gemma3")
