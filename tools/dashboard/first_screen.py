"""The first screen: is the cluster healthy, how fast and how full is it, when was its last backup,
and what does it hold?"""

from grafana_foundation_sdk.builders import stat, timeseries

from context_node.control.health.services import OutsideService
from context_operator.resources.alerts import (
    API,
    ERROR_SHARE_MAX,
    LATENCY_S_MAX,
    gateway_faults,
    operator_down,
)
from context_operator.resources.dashboard import (
    BACKUP_AGE_MAX,
    CHOSEN,
    GATEWAYS,
    HAS_GATEWAY,
    OPERATOR,
)
from dashboard.panels import (
    BLUE,
    GREEN,
    NOW,
    ORANGE,
    RED,
    Line,
    graph,
    latency,
    rate,
    series,
    tile,
    total,
    while_serving,
)

NONE = -1
"""The value of a tile whose question has no answer, such as the latency without requests."""

IDLE = {NONE: ("No requests", BLUE)}
NEVER = {NONE: ("Never", ORANGE)}

FAULTS = gateway_faults(GATEWAYS)
GATEWAY_DOWN = f"{HAS_GATEWAY} unless on () contextstore_gateway_store_up{{{GATEWAYS}}} == 1"
GATEWAY_FAILS = f"{FAULTS.model} or {FAULTS.requests}"


def lines(*, has_operator: bool) -> list[list[stat.Panel | timeseries.Panel]]:
    """The panels, line by line."""
    return [
        [*_health(), _gateway(), *_speed()],
        [*_use(), *_backups(), *([_operator()] if has_operator else [])],
        [*_services(), *_contents()],
        [*_graphs()],
    ]


def _health() -> list[stat.Panel]:
    signs = (
        series("node_condition"),
        f"{series('ready')} == 0",
        f"up{{{CHOSEN}}} == 0",
        f"{series('shards_under_replicated')} > 0",
        f"{series('service_healthy')} == 0",
        FAULTS.recordings,
        f"({operator_down(OPERATOR)})",
    )
    ready, known = f"(sum({series('ready')}) or vector(0))", series("cluster_nodes")
    # While no node responds, the last number that one has reported.
    members = f"max({known}) or last_over_time(max({known})[1d:1m]) or vector(0)"
    # A partitioned node takes all others for dead. Where one node sees a leader, there is one.
    state = (
        f"2 * group(min({series('shards_leaderless')}) > 0)"
        f" or 4 * group({GATEWAY_DOWN}) or 5 * group({GATEWAY_FAILS})"
        f" or group({' or '.join(signs)}) or vector(0)"
    )
    return [
        tile(
            "Health",
            "Degraded: it serves, but see Conditions and the other tiles. Quorum lost: some"
            " shards take no writes. Down: no node is ready, or Prometheus reaches none.",
            f"{while_serving(state)} or vector(3)",
            names={
                0: ("Healthy", GREEN),
                1: ("Degraded", ORANGE),
                2: ("Quorum lost", RED),
                3: ("Down", RED),
                4: ("Gateway down", RED),
                5: ("Gateway failing", RED),
            },
        ),
        tile(
            "Nodes ready",
            "Nodes that serve requests, of all members of the cluster.",
            f'{ready} * on () group_left (ready) count_values("ready", {ready})'
            f' * on () group_left (members) count_values("members", {members})',
            colours={0: RED, 1: BLUE},
            text="{{ready}} of {{members}}",
        ),
        tile(
            "Under-replicated shards",
            "Their missing replicas are unreachable, or are being copied.",
            while_serving(f"max({series('shards_under_replicated')})"),
            colours={0: GREEN, 1: ORANGE},
        ),
    ]


def _gateway() -> stat.Panel:
    return tile(
        "Gateway",
        "Down: none runs and reaches the store. Failing: the model's server fails, or more than 5 %"
        " of the requests in 5 minutes got 5xx or the model's 429.",
        while_serving(
            f"3 * group({GATEWAY_DOWN}) or 2 * group({GATEWAY_FAILS}) or group({FAULTS.recordings})"
            f" or 0 * {HAS_GATEWAY} or vector({NONE})"
        ),
        names={
            NONE: ("Not configured", BLUE),
            0: ("Healthy", GREEN),
            1: ("Not recording", ORANGE),
            2: ("Failing", RED),
            3: ("Down", RED),
        },
    )


def _operator() -> stat.Panel:
    return tile(
        "Operator",
        "Down: none reconciles this cluster. Not scraped: set metrics.podMonitor in the chart.",
        while_serving(
            f"({operator_down(OPERATOR)})"
            f" or 0 * group(contextstore_operator_cluster_reconciled{{{OPERATOR}}})"
            f" or vector({NONE})"
        ),
        names={NONE: ("Not scraped", ORANGE), 0: ("Healthy", GREEN), 1: ("Down", RED)},
    )


def _speed() -> list[stat.Panel]:
    requests = rate("http_requests_total", "", API, NOW)
    errors = rate("http_requests_total", "", f'{API},status="5xx"', NOW)
    return [
        tile(
            "Requests",
            "Of apps, in the last 5 minutes. Without probes, scrapes and administration.",
            while_serving(requests),
            "reqps",
        ),
        tile(
            "Errors",
            "The share of those requests with a status of 5xx.",
            while_serving(f"{errors} / ({requests} > 0) or vector({NONE})"),
            "percentunit",
            {0: GREEN, 0.01: ORANGE, ERROR_SHARE_MAX: RED},
            IDLE,
        ),
        tile(
            "Latency p99",
            "Of those requests, without streams and exports.",
            while_serving(f"{latency(0.99, over=NOW)} or vector({NONE})"),
            "s",
            {0: GREEN, 0.25: ORANGE, LATENCY_S_MAX: RED},
            IDLE,
        ),
    ]


def _use() -> list[stat.Panel]:
    memory = f"process_resident_memory_bytes{{{CHOSEN}}} / {series('memory_limit_bytes')}"
    return [
        tile(
            "Disk",
            "Used space of the fullest disk.",
            while_serving(f"max(1 - {series('disk_free_bytes')} / {series('disk_size_bytes')})"),
            "percentunit",
            {0: GREEN, 0.75: ORANGE, 0.85: RED},
        ),
        tile(
            "Memory",
            "Of the fullest node, as a share of its limit. Caches fill up to about 90 %.",
            while_serving(f"max({memory})"),
            "percentunit",
            {0: GREEN, 0.9: ORANGE, 0.95: RED},
        ),
        tile(
            "CPU",
            "Of the busiest node, as a share of one core. A node has one event loop.",
            while_serving(
                f"max(rate(process_cpu_seconds_total{{{CHOSEN}}}{NOW})"
                f" and on (instance) {series('ready')})"
            ),
            "percentunit",
            {0: GREEN, 0.7: ORANGE, 0.9: RED},
        ),
        tile(
            "Data size",
            "One replica of each shard, as it is stored. Without the log and the archive.",
            while_serving(total("shard_size_bytes")),
            "bytes",
        ),
    ]


def _backups() -> list[stat.Panel]:
    age = f"clamp_min(time() - max({series('last_backup_timestamp_seconds')}), 0)"
    return [
        tile(
            "Last backup",
            "Time since the newest complete backup began.",
            while_serving(f"{age} or vector({NONE})"),
            "dtdurations",
            names=NEVER,
        ),
        tile(
            "Backups",
            "Overdue: the last one is older than the schedule allows, or than 26 hours.",
            while_serving(f"{age} > bool {BACKUP_AGE_MAX} or vector({NONE})"),
            names={**NEVER, 0: ("On time", GREEN), 1: ("Overdue", RED)},
        ),
    ]


def _services() -> list[stat.Panel]:
    titles = {
        OutsideService.FILES: "Bucket of files",
        OutsideService.ARCHIVE: "Archive",
        OutsideService.EMBEDDINGS: "Embeddings",
        OutsideService.SUMMARIES: "Summaries and webhooks",
    }
    healthy = {one: series("service_healthy", f'service="{one}"') for one in OutsideService}
    return [
        tile(
            title,
            "An outside service. It fails if it does so for any node."
            " `contextstore cluster status` gives the reason.",
            while_serving(f"min({healthy[service]}) or vector({NONE})"),
            names={NONE: ("Not configured", BLUE), 0: ("Failing", RED), 1: ("Healthy", GREEN)},
        )
        for service, title in titles.items()
    ]


def _contents() -> list[stat.Panel]:
    return [
        tile(
            "Contexts",
            "Deleted ones count until they are purged.",
            while_serving(total("shard_contexts")),
        ),
        tile(
            "Messages",
            "In the histories of those contexts, also archived ones.",
            while_serving(total("shard_messages")),
        ),
        tile(
            "Tokens saved by compaction",
            "The tokens of those histories, less those of their windows.",
            while_serving(total("shard_saved_tokens")),
        ),
        tile(
            "Windows over budget",
            "What must stay in them exceeds their budget. A model may refuse them.",
            while_serving(total("shard_windows_over_budget")),
            colours={0: GREEN, 1: ORANGE},
        ),
    ]


def _graphs() -> list[timeseries.Panel]:
    conditions = f"max by (node, condition) ({series('node_condition')})"
    return [
        graph(
            "Conditions",
            "1 for each condition of a node, by name. `contextstore cluster status` and /runbook"
            " of each node say what to do.",
            "none",
            Line(conditions, "{{node}} {{condition}}", without="No conditions are reported"),
            red_from=1,
        ),
        graph(
            "Latency",
            "Without streams and exports.",
            "s",
            Line(latency(0.5), "p50", without="No requests"),
            Line(latency(0.99), "p99", without="No requests"),
            red_from=LATENCY_S_MAX,
        ),
    ]
