"""The folded rows of the dashboard."""

from grafana_foundation_sdk.builders.timeseries import Panel

from context_operator.resources.alerts import API, LIVE, STORAGE_SHARE_MAX
from context_operator.resources.dashboard import CHOSEN, GATEWAYS
from dashboard.panels import OVER_TIME, Line, graph, latency, rate, series


def rows(*, has_operator: bool) -> list[tuple[str, list[Panel]]]:
    """The title and the graphs of each row."""
    return [
        ("Usage of models", _usage()),
        ("Requests", _requests()),
        ("CPU and memory", _cpu_and_memory()),
        ("Disks", _disks()),
        ("Tenants", _tenants()),
        ("Shards", _shards()),
        ("Outside services", _services()),
        ("Archive", _archive()),
        ("Summaries and webhooks", _compactors()),
        ("Gateway", _gateway()),
        *([("Operator", _operator())] if has_operator else []),
    ]


def _usage() -> list[Panel]:
    def tokens(kinds: str, by: str = "job", only: str = "") -> str:
        return rate("model_tokens_total", by, f'kind=~"{kinds}"{only}')

    off, read = "No usage is reported", tokens("input")
    summaries = tokens("input|output", only=',purpose="summary"')
    return [
        graph(
            "Billed tokens",
            "Per second, as they are reported. The cached ones are a part of the input.",
            "short",
            Line(tokens("input|cached|output", "kind"), "{{kind}}", off),
        ),
        graph(
            "Shares of the input",
            "What the prompt cache has served, and what windows have left out of the histories.",
            "percentunit",
            Line(f"{tokens('cached')} / ({read} > 0)", "cached", off),
            Line(f"{tokens('left_out')} / ({tokens('input|left_out')} > 0)", "left out", off),
        ),
        graph(
            "Input by model",
            "Tokens per second.",
            "short",
            Line(tokens("input", "model"), "{{model}}", off),
        ),
        graph(
            "Input by key",
            "Tokens per second, by the name of a ContextKey, or else the id of the key.",
            "short",
            Line(tokens("input", "key", ',purpose="answer"'), "{{key}}", off),
        ),
        graph(
            "Tokens of summaries",
            "Per second, for the calls that policies make.",
            "short",
            Line(summaries, "summaries", "No summaries"),
        ),
    ]


def _requests() -> list[Panel]:
    errors, live_errors = (
        rate("http_requests_total", "status", f'{routes},status=~"4xx|5xx"')
        for routes in (API, LIVE)
    )
    return [
        graph(
            "Requests by route",
            "",
            "reqps",
            Line(f"{rate('http_requests_total', 'route')} > 0", "{{route}}", "No requests"),
        ),
        graph(
            "Latency p99 by route",
            "",
            "s",
            Line(latency(0.99, "route, le"), "{{route}}", "No requests"),
        ),
        graph(
            "Error responses",
            "4xx are errors of clients, 5xx errors of the service or overload.",
            "reqps",
            Line(errors, "{{status}}"),
            Line(live_errors, "{{status}} of /v1/live"),
        ),
        graph(
            "Refused requests",
            "A limit was reached: the nodes are too small, or a client sends too much.",
            "reqps",
            Line(rate("http_refused_overload_total")),
            Line(rate("http_refused_connections_total"), "{{instance}} connections"),
        ),
        graph("Streams", "Open now.", "none", Line(series("http_streams"))),
    ]


def _cpu_and_memory() -> list[Panel]:
    return [
        graph(
            "CPU by node",
            "As a share of one core.",
            "percentunit",
            Line(f"rate(process_cpu_seconds_total{{{CHOSEN}}}{OVER_TIME})"),
        ),
        graph(
            "Memory by node",
            "Resident memory. A node without a limit sizes its caches for 512 MiB.",
            "bytes",
            Line(f"process_resident_memory_bytes{{{CHOSEN}}}"),
            Line(f"min({series('memory_limit_bytes')})", "limit"),
        ),
        graph(
            "Cache misses",
            "Converting a whole window is normal after a compaction. If there are many more of"
            " these, the memory limit is too low for the contexts in use.",
            "ops",
            Line(rate("contexts_evicted_total"), "{{instance}} contexts evicted"),
            Line(rate("window_writes_from_nothing_total"), "{{instance}} windows converted"),
        ),
    ]


def _disks() -> list[Panel]:
    return [
        graph(
            "Used disk space",
            "At the reserve (`disk_reserve_bytes`) a node takes only reads and deletions.",
            "percentunit",
            Line(f"1 - {series('disk_free_bytes')} / {series('disk_size_bytes')}"),
            red_from=0.85,
        ),
        graph(
            "Data by node",
            "The databases of its replicas.",
            "bytes",
            Line(f"sum by (instance) ({series('shard_size_bytes')})"),
        ),
        graph("Duration of an fsync", "Running mean.", "s", Line(series("commit_mean_seconds"))),
    ]


def _tenants() -> list[Panel]:
    off = "No keys with limits"
    used = f"sum by (key) ({series('key_storage_bytes')})"
    share = f"{used} / max by (key) ({series('key_storage_limit_bytes')})"
    about = "By the name of a ContextKey, or else the id that `contextstore keys list` shows."
    return [
        graph(
            "Requests by key",
            about,
            "reqps",
            Line(rate("key_requests_total", "key"), "{{key}}", off),
        ),
        graph(
            "Requests refused by a key's limit",
            about,
            "reqps",
            Line(rate("key_refused_total", "key, limit"), "{{key}} {{limit}}", off),
        ),
        graph("Storage by key", about, "bytes", Line(used, "{{key}}", off)),
        graph(
            "Share of the storage limit",
            about,
            "percentunit",
            Line(share, "{{key}}", off),
            red_from=STORAGE_SHARE_MAX,
        ),
    ]


def _shards() -> list[Panel]:
    return [
        graph(
            "Leaders by node",
            "Equal, except on drained or slow nodes.",
            "none",
            Line(series("shards_led")),
        ),
        graph("Replicas by node", "", "none", Line(series("shards"))),
        graph(
            "Shards with missing replicas",
            "Those that have lost their quorum take no writes.",
            "none",
            Line(f"max({series('shards_under_replicated')})", "under-replicated"),
            Line(f"min({series('shards_leaderless')})", "quorum lost"),
        ),
        graph(
            "Lost leaderships",
            "`handed_over` is intended. Otherwise a node died, paused or was isolated.",
            "ops",
            Line(rate("leaderships_lost_total", "reason"), "{{reason}}", "No node reports"),
            Line(rate("pauses_total"), "{{instance}} paused"),
        ),
    ]


def _services() -> list[Panel]:
    return [
        graph(
            "Failing nodes by service",
            "Nodes for which the bucket, the archive, embeddings or summaries do not work.",
            "none",
            Line(f"sum by (service) (1 - {series('service_healthy')})", "{{service}}"),
        ),
        graph(
            "Failed calls",
            "By service and cause.",
            "ops",
            Line(
                rate("service_failures_total", "service, cause"),
                "{{service}} {{cause}}",
                "No failures are reported",
            ),
        ),
    ]


def _gateway() -> list[Panel]:
    def by(label: str, metric: str) -> str:
        return f"sum by ({label}) (rate(contextstore_gateway_{metric}{{{GATEWAYS}}}{OVER_TIME}))"

    off = "No gateway reports this"
    slow = f"histogram_quantile(0.99, {by('le', 'window_seconds_bucket')}) >= 0"
    return [
        graph(
            "Gateway responses",
            "By HTTP status.",
            "reqps",
            Line(by("status", "requests_total"), "{{status}}", off),
        ),
        graph(
            "Calls of the model",
            "After an overflow, the window is fitted and the model is asked again.",
            "ops",
            Line(by("outcome", "upstream_calls_total"), "{{outcome}}", off),
        ),
        graph(
            "Recordings of chats",
            "A chat is skipped until it has a second answer.",
            "ops",
            Line(by("outcome", "recordings_total"), "{{outcome}}", off),
        ),
        graph(
            "Time before the model is asked, p99",
            "To store the input and to get its window.",
            "s",
            Line(slow, "p99", off),
        ),
        graph(
            "Gateway cache",
            "A miss reads a whole history. If few chats are new, raise the gateway's memory.",
            "ops",
            Line(by("outcome", "cache_lookups_total"), "{{outcome}}", off),
        ),
    ]


def _archive() -> list[Panel]:
    off = "No archive"
    return [
        graph(
            "Backlog",
            "Messages that wait for Postgres, on the leader of their shard. Every replica stores"
            " them.",
            "bytes",
            Line(series("archive_lag_bytes"), without=off),
        ),
        graph(
            "Age of the oldest pending message",
            "A few seconds in normal operation.",
            "s",
            Line(series("archive_lag_seconds"), without=off),
        ),
    ]


def _compactors() -> list[Panel]:
    return [
        graph(
            "Waiting contexts",
            "Windows that wait for a model or webhook.",
            "short",
            Line(series("compactions_due")),
        ),
        graph(
            "Paused endpoints",
            "They keep failing, and are tried again within 5 minutes.",
            "short",
            Line(series("compactor_endpoints_paused")),
        ),
    ]


def _operator() -> list[Panel]:
    off = "No operator reports this. Is metrics.podMonitor set in the chart?"
    reconciles = f"sum by (outcome) (rate(contextstore_operator_reconciles_total{OVER_TIME}))"
    return [
        graph("Reconciles", "All clusters.", "ops", Line(reconciles, "{{outcome}}", off)),
        graph(
            "Unreadable namespaces",
            "1 for each watched namespace that Kubernetes refuses, as after its deletion.",
            "none",
            Line("1 - contextstore_operator_namespace_listed", "{{cluster_namespace}}", off),
            red_from=1,
        ),
    ]
