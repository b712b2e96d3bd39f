"""Handlers that record and report the token usage of model calls, across all contexts."""

from collections.abc import Iterator, Sequence

from context_node.http.calls import Call
from context_node.http.routing import HANDLER, READ, WRITE, Routes
from context_node.http.schema.bodies import CallUsageBody
from context_node.http.schema.queries import UsageQuery
from context_node.http.schema.responses import UsageResponse, UsageRow
from context_node.service.reads.ledger import Sums
from context_node.state.api.errors import InvalidRequest
from context_node.state.api.usage import Payer
from context_node.state.shard.ledger import DAY_MS, Charge
from context_windows.formats.reading.usage import UNKNOWN_MODEL
from context_windows.preparation.new_messages import parse_usage
from context_windows.window.items import timestamp

routes = Routes("Usage")

ROWS_MAX = 100
"""Maximum number of models, and of API keys, in a usage report."""


@routes.add("GET", "/v1/usage", READ, HANDLER)
async def get_usage(call: Call, query: UsageQuery) -> UsageResponse:
    """Report the token usage of model calls, by day, by model and by API key.

    A tenant's API key sees only that tenant's usage.
    """
    days, sums = await call.service.ledger.usage(query.days, call.identity.prefix)
    keyring = call.environment.access.keyring
    names = {key.key_id: key.name for key in keyring.identities()} if keyring else {}
    total = [*map(sum, zip(*sums["purpose"].values(), strict=True))]
    return UsageResponse(
        total=_row("total", total),
        summaries=_row("summaries", sums["purpose"].get("summary")),
        days=[_row(timestamp(day * DAY_MS)[:10], sums["day"].get(day)) for day in days],
        models=[_row(*each) for each in _largest(sums["model"])],
        keys=[_row(names.get(key) or key, counts) for key, counts in _largest(sums["key_id"])],
    )


@routes.add(
    "POST", "/v1/usage", WRITE, HANDLER, body_bytes_max=lambda limits: limits.metadata_bytes_max
)
async def add_usage(call: Call, body: CallUsageBody, key: str | None) -> None:
    """Record the usage of a model call whose answer you do not append.

    This adds the call's token counts to the usage report. Counts that you send with an appended
    message are recorded automatically.
    """
    usage = parse_usage(body.usage, {"model": body.model or UNKNOWN_MODEL}, "body")
    if usage is None:
        raise InvalidRequest("usage needs the tokens that the provider counted.", field="usage")
    if usage.cache_read_tokens + usage.cache_write_tokens > usage.input_tokens:
        raise InvalidRequest("usage.input_tokens must include the cached tokens.", field="usage")
    payer = Payer(call.identity.prefix, call.identity.key_id)
    await call.service.ledger.charge(Charge(0, payer, usage, body.left_out_tokens), key)


def _largest(sums: Sums) -> Iterator[tuple[str, list[int]]]:
    for name in sorted(sums, key=lambda name: (-sums[name][1], name))[:ROWS_MAX]:
        yield str(name), sums[name]


def _row(name: str, counts: Sequence[int] | None) -> UsageRow:
    calls, input, output, read, written, reasoning, left_out = [
        max(0, n) for n in counts or [0] * 7
    ]
    return UsageRow(input, output, read, written, reasoning, name, calls, left_out)
