"""Prometheus counters of LLM calls and their tokens. Only a shard's leader counts a call, so
summing over all nodes gives the cluster's total."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, Metric

from context_node.state.api.usage import OTHER_MODELS
from context_node.state.shard.ledger import Charge

SERIES_MAX = 200
"""The maximum number of distinct label sets in the Prometheus metrics for LLM usage. Beyond this,
new models and API keys are counted under the label `other`."""

_COUNTS: dict[tuple[str, str, str], Counter[str]] = {}


def count_charge(charge: Charge) -> None:
    """Add the LLM calls and tokens in `charge` to this node's Prometheus counters."""
    usage, labels = charge.usage, (charge.usage.model, charge.payer.key_id, charge.purpose)
    if labels not in _COUNTS and len(_COUNTS) >= SERIES_MAX:
        labels = OTHER_MODELS, OTHER_MODELS, charge.purpose
    added = Counter(
        calls=charge.calls,
        input=usage.input_tokens,
        cached=usage.cache_read_tokens,
        output=usage.output_tokens,
        left_out=charge.left_out_tokens,
    )
    _COUNTS.setdefault(labels, Counter()).update(+added)  # A metric of this kind must never fall.


def usage_metrics(key_label: Callable[[str], str]) -> Iterator[Metric]:
    """Yield the Prometheus counters of LLM calls and tokens. `key_label` turns an API key's id into
    the value of the metrics' `key` label."""
    calls = CounterMetricFamily(
        "contextstore_model_calls",
        "Calls of models whose usage was reported, for an answer or for a policy's summary."
        " Beyond 200 combinations of labels, the model and the API key are `other`.",
        labels=["model", "key", "purpose"],
    )
    tokens = CounterMetricFamily(
        "contextstore_model_tokens",
        "Tokens of the calls of models. The kind is `input`, `cached` (a part of the"
        " input), `output`, or `left_out` for what the windows have left out.",
        labels=["model", "key", "purpose", "kind"],
    )
    sums = defaultdict[tuple[str, str, str], Counter[str]](Counter)
    for (model, key_id, purpose), counts in _COUNTS.items():
        sums[model, key_label(key_id), purpose].update(counts)
    for labels, counts in sorted(sums.items()):
        calls.add_metric(labels, counts["calls"])
        for kind in ("input", "cached", "output", "left_out"):
            tokens.add_metric([*labels, kind], counts[kind])
    yield from (calls, tokens)
