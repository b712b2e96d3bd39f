"""The first sentence of `contextstore cluster status` says whether the cluster serves, and why
not."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from context_node.cli.cluster.text import status_text
from context_node.control.health.cluster_view import (
    ClusterView,
    NodeView,
    ReplicaView,
    ShardView,
)
from context_node.control.health.conditions import ABSENT, RUNBOOK, NodeCondition
from context_node.control.health.headline import headline, is_healthy, sections
from context_node.control.health.services import ServiceView


def node(number: int, *conditions: str, **changes: Any) -> NodeView:
    is_alive = not ABSENT.intersection(conditions)
    fields = {
        "number": number,
        "name": f"n{number}",
        "zone": "",
        "peer_address": f"h{number}:4001",
        "client_url": "",
        "is_alive": is_alive,
        "is_ready": is_alive,
        "version": "1",
        "revision": 1,
        "has_slow_disk": False,
        "cordoned": False,
        "draining": False,
        "replicas": 2,
        "leaders": 1,
        "conditions": conditions,
    }
    return NodeView(**{**fields, **changes})


def cluster(*nodes: NodeView, factor: int = 3, **services: ServiceView) -> ClusterView:
    """A cluster with two shards, which have a replica on every node."""
    alive = {one.number for one in nodes if one.is_alive}
    is_led = 2 * len(alive) > len(nodes)
    shards = [
        ShardView(
            shard,
            shard == 2,
            min(alive) if is_led else None,
            1,
            7,
            False,
            0,
            [
                ReplicaView(one.number << 40, one.number, True, one.number in alive and is_led, 7)
                for one in nodes
            ],
        )
        for shard in range(3)
    ]
    ill = 0 if len(alive) == len(nodes) else 2
    leaderless = 0 if is_led else 2
    return ClusterView(
        "c", 1, 0, 1, factor, 2, 2 - ill, leaderless, ill, list(nodes), shards, services=services
    )


WELL = node(1), node(2), node(3)


@pytest.mark.parametrize(
    ("view", "sentence"),
    [
        (cluster(*WELL), "Serving. All nodes are ready; all shards have 3 replicas."),
        (cluster(node(1), factor=1), "Serving. n1 is ready; all shards have 1 replica."),
        (
            cluster(node(1), node(2, "unreachable"), node(3)),
            "Serving. n2 is unreachable; all shards have 2 of 3 replicas.",
        ),
        (
            cluster(node(1), node(2, "unreachable"), node(3, "unreachable")),
            "Not serving. n2 and n3 are unreachable; all shards have lost their quorum.",
        ),
        (
            cluster(node(1), node(2, "disk_full"), node(3)),
            "Serving. The disk of n2 is full; all shards have 3 replicas.",
        ),
        (
            cluster(node(1, "disk_full"), node(2, "disk_full"), node(3, "overloaded")),
            "Serving only reads. The disks of n1 and n2 are full; n3 is overloaded; all shards have"
            " 3 replicas.",
        ),
        (
            cluster(node(1), node(2, is_ready=False), node(3)),
            "Serving. n2 is starting; all shards have 3 replicas.",
        ),
        (
            cluster(node(1, "partitioned"), node(2, "partitioned"), node(3, "clock_skew")),
            "Serving. n1 and n2 cannot reach each other; the clock of n3 is skewed; all shards have"
            " 3 replicas.",
        ),
        (
            cluster(*WELL, archive=ServiceView(False, "read_only")),
            "Serving. The archive is read-only; all shards have 3 replicas.",
        ),
        (
            cluster(*WELL, archive=ServiceView(False, "unreachable")),
            "Serving. The archive is unreachable; all shards have 3 replicas.",
        ),
        (
            cluster(*WELL, files=ServiceView(False, "login"), embeddings=ServiceView(False, "key")),
            "Serving. The bucket of files is not healthy; embeddings fail; all shards have 3"
            " replicas.",
        ),
    ],
)
def test_the_first_sentence(view: ClusterView, sentence: str) -> None:
    assert headline(view) == sentence
    assert status_text(view, "http://h:4000").splitlines()[0] == sentence


def test_a_shard_that_elects_a_leader_has_its_quorum() -> None:
    view = cluster(node(1), node(2, "unreachable"), node(3))
    first, *others = view.shards
    electing = msgspec.structs.replace(first, leader=None)
    view = msgspec.structs.replace(view, shards_leaderless=1, shards=[electing, *others])
    assert headline(view) == (
        "Serving 1 of 2 shards. n2 is unreachable; 1 shard has no leader at the moment."
    )


def test_a_cluster_that_is_being_created_has_no_condition() -> None:
    assert sections(cluster()) == []
    assert "This node belongs to no cluster yet." in status_text(cluster(), "")


def test_a_certificate_is_named_with_the_time_that_is_left() -> None:
    def said(left: timedelta) -> str:
        ends = f"{datetime.now(UTC) + left:%Y-%m-%dT%H:%M:%SZ}"
        ending = node(2, "certificate_expiring", certificate_expires_at=ends)
        return headline(cluster(node(1), ending, node(3))).partition(";")[0]

    assert said(timedelta(days=3, hours=1)) == "Serving. The certificate of n2 expires in 3 days"
    assert said(timedelta(hours=1)) == "Serving. The certificate of n2 expires today"
    assert said(-timedelta(hours=1)) == "Serving. The certificate of n2 has expired"


@pytest.mark.parametrize("condition", list(NodeCondition))
def test_every_condition_has_a_phrase_and_a_section_of_the_runbook(
    condition: NodeCondition,
) -> None:
    view = cluster(node(1), node(2, condition), node(3))
    assert "n2" in headline(view)
    assert RUNBOOK[condition] in sections(view)
    assert f"http://h:4000/runbook#{RUNBOOK[condition]}" in status_text(view, "http://h:4000")


def test_the_reason_of_a_condition_follows_the_first_sentence() -> None:
    text = status_text(cluster(node(1), node(2, "failed", reason="disk I/O error"), node(3)), "")
    assert text.splitlines()[:2] == [
        "Serving. n2 has failed; all shards have 2 of 3 replicas.",
        "n2: disk I/O error",
    ]


def test_a_condition_of_a_newer_version_is_shown_in_the_table() -> None:
    text = status_text(cluster(node(1), node(2, "moonstruck"), node(3)), "")
    assert text.startswith("Serving. All nodes are ready;")
    assert "ready, moonstruck" in text


def test_a_cluster_is_healthy_when_all_nodes_are_ready_and_all_replicas_are_there() -> None:
    assert is_healthy(cluster(*WELL))
    assert not is_healthy(cluster(node(1), node(2, "unreachable"), node(3)))
    assert not is_healthy(cluster(node(1), node(2, is_ready=False), node(3)))


def test_only_the_marks_that_are_shown_are_explained() -> None:
    text = status_text(cluster(node(1), node(2, "unreachable"), node(3, cordoned=True)), "")
    assert "\nUNREACHABLE: " in text and "\ncordoned: " in text and "\n!: " in text
    assert "NONE" not in text and "draining" not in text
