"""The first screen, which shows whether a person is needed, and the tiles of the row "Status"."""

from grafana_foundation_sdk.builders import stat, timeseries

from context_node.control.health.services import OutsideService
from context_operator.resources.alerts import (
    API,
    ERROR_SHARE_MAX,
    LATENCY_S_MAX,
    error_share,
    gateway_faults,
    operator_down,
    turns_failing,
)
from context_operator.resources.dashboard import (
    BACKUP_AGE_MAX,
    CHOSEN,
    GATEWAYS,
    HAS_GATEWAY,
    OPERATOR,
)
from dashboard.panels import (
    NOW,
    ORANGE,
    PLAIN,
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

IDLE = {NONE: ("No requests", PLAIN)}
NEVER = {NONE: ("Never", ORANGE)}

REQUESTS = rate("http_requests_total", "", API, NOW)
BACKUP_AGE = f"clamp_min(time() - max({series('last_backup_timestamp_seconds')}), 0)"
FAULTS = gateway_faults(GATEWAYS)
GATEWAY_DOWN = f"{HAS_GATEWAY} unless on () contextstore_gateway_store_up{{{GATEWAYS}}} == 1"
GATEWAY_FAILS = f"{FAULTS.model} or {FAULTS.requests}"
RESOURCES = f"contextstore_operator_condition{{{OPERATOR}}}"
STALLED = (
    f"group by (kind, name) (contextstore_operator_condition{{{OPERATOR},"
    'type="Stalled",status="True",kind!="ContextBackup"})'
)
"""As in the alert. A failed backup stays stalled for ever, and backups have their own tile."""


def lines(*, has_operator: bool) -> list[list[stat.Panel | timeseries.Panel]]:
    """The panels, line by line. Six tiles with short titles are all that fits on a laptop."""
    stalled = [_stalled()] if has_operator else []
    return [[*_health(), *stalled, _errors(), _disk(), _backups()], [*_graphs()], [*_answers()]]


def status(*, has_operator: bool) -> list[stat.Panel]:
    """The tiles of the first folded row."""
    operator = [_operator()] if has_operator else []
    return [*_services(), _gateway(), *operator, *_copies(), *_speed(), *_use(), *_contents()]


def _health() -> list[stat.Panel]:
    signs = (
        series("node_condition"),
        f"{series('ready')} == 0",
        f"up{{{CHOSEN}}} == 0",
        f"{series('shards_under_replicated')} > 0",
        f"{series('service_healthy')} == 0",
        FAULTS.recordings,
        STALLED,
        f"({operator_down(OPERATOR)})",
    )
    ready, known = f"(sum({series('ready')}) or vector(0))", series("cluster_nodes")
    # While no node responds, the last number that one has reported.
    members = f"max({known}) or last_over_time(max({known})[1d:1m]) or vector(0)"
    # A partitioned node takes all others for dead. Where one node sees a leader, there is one.
    state = (
        f"2 * group(min({series('shards_leaderless')}) > 0)"
        f" or 4 * group({GATEWAY_DOWN}) or 5 * group({GATEWAY_FAILS})"
        f" or 6 * group({turns_failing(series)})"
        f" or group({' or '.join(signs)}) or vector(0)"
    )
    return [
        tile(
            "Health",
            "Degraded: it serves, but see Conditions and the row Status. Quorum lost: some"
            " shards take no writes. Down: no node is ready, or Prometheus reaches none.",
            f"{while_serving(state)} or vector(3)",
            names={
                0: ("Healthy", PLAIN),
                1: ("Degraded", ORANGE),
                2: ("Quorum lost", RED),
                3: ("Down", RED),
                4: ("Gateway down", RED),
                5: ("Gateway failing", RED),
                6: ("Turns failing", RED),
            },
        ),
        tile(
            "Nodes",
            "Nodes that serve requests, of all members of the cluster.",
            f'{ready} * on () group_left (ready) count_values("ready", {ready})'
            f' * on () group_left (members) count_values("members", {members})',
            colours={0: RED, 1: PLAIN},
            text="{{ready}} of {{members}}",
        ),
    ]


def _stalled() -> stat.Panel:
    # It has a value while no node serves, because a stalled cluster may have no nodes.
    return tile(
        "Stalled",
        "Resources that need a person: the cluster, its policies and its keys. Conditions names"
        " them, and `kubectl describe` gives the reason. Not scraped: the operator is down, or"
        " metrics.podMonitor is not set in the chart.",
        f"count({STALLED}) or 0 * group({RESOURCES}) or vector({NONE})",
        colours={1: RED},
        names={NONE: ("Not scraped", ORANGE), 0: ("None", PLAIN)},
    )


def _errors() -> stat.Panel:
    return tile(
        "Errors",
        "The share of the apps' requests that failed in the last 5 minutes, or that of /v1/live if"
        " it is higher.",
        while_serving(f"max({error_share(series)}) or vector({NONE})"),
        "percentunit",
        {0: PLAIN, 0.01: ORANGE, ERROR_SHARE_MAX: RED},
        IDLE,
    )


def _disk() -> stat.Panel:
    return tile(
        "Disk",
        "Used space of the fullest disk.",
        while_serving(f"max(1 - {series('disk_free_bytes')} / {series('disk_size_bytes')})"),
        "percentunit",
        {0: PLAIN, 0.75: ORANGE, 0.85: RED},
    )


def _backups() -> stat.Panel:
    return tile(
        "Backups",
        "Overdue: the last one is older than the schedule allows, or than 26 hours.",
        while_serving(f"{BACKUP_AGE} > bool {BACKUP_AGE_MAX} or vector({NONE})"),
        names={**NEVER, 0: ("On time", PLAIN), 1: ("Overdue", RED)},
    )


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
            NONE: ("Not configured", PLAIN),
            0: ("Healthy", PLAIN),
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
        names={NONE: ("Not scraped", ORANGE), 0: ("Healthy", PLAIN), 1: ("Down", RED)},
    )


def _speed() -> list[stat.Panel]:
    return [
        tile(
            "Requests",
            "Of apps, in the last 5 minutes. Without probes, scrapes and administration.",
            while_serving(REQUESTS),
            "reqps",
        ),
        tile(
            "Latency p99",
            "Of those requests, without streams, exports and waits for a model.",
            while_serving(f"{latency(0.99, over=NOW)} or vector({NONE})"),
            "s",
            {0: PLAIN, 0.25: ORANGE, LATENCY_S_MAX: RED},
            IDLE,
        ),
    ]


def _use() -> list[stat.Panel]:
    memory = f"process_resident_memory_bytes{{{CHOSEN}}} / {series('memory_limit_bytes')}"
    return [
        tile(
            "Memory",
            "Of the fullest node, as a share of its limit. Caches fill up to about 90 %.",
            while_serving(f"max({memory})"),
            "percentunit",
            {0: PLAIN, 0.9: ORANGE, 0.95: RED},
        ),
        tile(
            "CPU",
            "Of the busiest node, as a share of one core. A node has one event loop.",
            while_serving(
                f"max(rate(process_cpu_seconds_total{{{CHOSEN}}}{NOW})"
                f" and on (instance) {series('ready')})"
            ),
            "percentunit",
            {0: PLAIN, 0.7: ORANGE, 0.9: RED},
        ),
        tile(
            "Data size",
            "One replica of each shard, as it is stored. Without the log and the archive.",
            while_serving(total("shard_size_bytes")),
            "bytes",
        ),
    ]


def _copies() -> list[stat.Panel]:
    return [
        tile(
            "Under-replicated",
            "Shards whose missing replicas are unreachable, or are being copied.",
            while_serving(f"max({series('shards_under_replicated')})"),
            colours={0: PLAIN, 1: ORANGE},
        ),
        tile(
            "Last backup",
            "Time since the newest complete backup began.",
            while_serving(f"{BACKUP_AGE} or vector({NONE})"),
            "dtdurations",
            names=NEVER,
        ),
    ]


def _services() -> list[stat.Panel]:
    titles = {
        OutsideService.FILES: "Bucket of files",
        OutsideService.ARCHIVE: "Archive",
        OutsideService.EMBEDDINGS: "Embeddings",
        OutsideService.SUMMARIES: "Summaries",
    }
    healthy = {one: series("service_healthy", f'service="{one}"') for one in OutsideService}
    return [
        tile(
            title,
            "An outside service. It fails if it does so for any node."
            " `contextstore cluster status` gives the reason.",
            while_serving(f"min({healthy[service]}) or vector({NONE})"),
            names={NONE: ("Not configured", PLAIN), 0: ("Failing", RED), 1: ("Healthy", PLAIN)},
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
            "Saved tokens",
            "The tokens of those histories, less those of their windows.",
            while_serving(total("shard_saved_tokens")),
        ),
        tile(
            "Over budget",
            "Windows in which what must stay exceeds the budget. A model may refuse them.",
            while_serving(total("shard_windows_over_budget")),
            colours={0: PLAIN, 1: ORANGE},
        ),
    ]


def _graphs() -> list[timeseries.Panel]:
    conditions = f"max by (node, condition) ({series('node_condition')})"
    return [
        graph(
            "Conditions",
            "1 for each condition of a node, failing service and stalled resource."
            " `contextstore cluster status` and /runbook of each node say what to do.",
            "none",
            Line(conditions, "{{node}} {{condition}}", without="No conditions are reported"),
            Line(f"group by (service) ({series('service_healthy')} == 0)", "{{service}} failing"),
            Line(STALLED, "{{kind}} {{name}} stalled"),
            red_from=1,
        ),
        graph(
            "Latency",
            "The store's own, without streams, exports and waits for a model.",
            "s",
            Line(latency(0.5), "p50", without="No requests"),
            Line(latency(0.99), "p99", without="No requests"),
            red_from=LATENCY_S_MAX,
        ),
        graph(
            "Time to the first word",
            "From the start of a turn to its model's first text or tool call. If this is high and"
            " Latency is not, the model or the app is slow.",
            "s",
            Line(latency(0.5, metric="first_word_seconds"), "p50", without="No answers"),
            Line(latency(0.95, metric="first_word_seconds"), "p95", without="No answers"),
        ),
    ]


def _answers() -> list[timeseries.Panel]:
    return [
        graph(
            "Live answers",
            "Answers that models are writing now.",
            "short",
            Line(f"sum({series('live_answers')})", "live"),
        ),
        graph(
            "Waiting questions",
            "Questions that wait until an earlier answer of their chat has ended.",
            "short",
            Line(f"sum({series('waiting_questions')})", "waiting"),
        ),
        graph(
            "Endings of answers",
            "`length`: the model reached its output limit. `step_limit`: the app's limit on steps"
            " was reached. `abandoned`: the writer disappeared.",
            "ops",
            Line(rate("answers_total", "ending"), "{{ending}}"),
            colours={"completed": "green", "failed": RED, "abandoned": ORANGE},
        ),
        graph(
            "Takeovers",
            "Answers that have lost their worker. `after_handover` is normal in a deploy, and"
            " `after_crash` went on too. With any other outcome, the user has to retry.",
            "ops",
            Line(rate("takeovers_total", "outcome"), "{{outcome}}"),
        ),
    ]
