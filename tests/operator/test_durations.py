"""All duration fields have one grammar, and others get a spelling that they understand."""

import re

import pytest
import yaml

from context_node.base.durations import RETENTION_PATTERN, parse_duration_s, stored_retention
from context_operator.resources import monitors, settings
from context_operator.resources.spec import parse_cluster, parse_policy
from support.machine.manual import ROOT

SECONDS = {"45s": 45, "6min": 360, "1h0min": 3600, "05s": 5, "30s1h": 3630, "4w2d": 2_592_000}
RETENTION_OF_0_2 = r"forever|([1-9][0-9]{0,8}(s|min|h|d|w)){1,5}"


@pytest.mark.sampled
@pytest.mark.parametrize(
    "field",
    [
        "clusters.archive.postgres.flushInterval",
        "clusters.backup.timeout",
        "clusters.backup.retention.keepFor",
        "clusters.repair.after",
        "clusters.retention",
        "clusters.scaleDown.drainTimeout",
        "clusters.updateStrategy.finalizeAfter",
        "keys.gracePeriod",
        "policies.retention",
    ],
)
def test_a_field_takes_every_unit_except_m_where_data_is_deleted(field: str) -> None:
    kind, *path = field.split(".")
    text = (ROOT / f"crds/contextstore.dev_context{kind}.yaml").read_text()
    schema = yaml.load(text, yaml.CSafeLoader)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    for name in ("spec", *path):
        schema = schema["properties"][name]
    (validation,) = schema["x-kubernetes-validations"]
    patterns = re.findall(r"matches\('(.*?)'\)", validation["rule"])

    tried = [*SECONDS, "6m", "1h30m", "5", "5ms", "soon"]
    accepted = {text for text in tried if all(re.search(one, text) for one in patterns)}

    if "retention" in path:
        assert accepted == {text for text in tried if re.match(RETENTION_PATTERN, text)}
        assert accepted == {*SECONDS}
        assert "6min" in validation["message"]
    else:
        assert accepted == {*SECONDS, "6m", "1h30m"}


@pytest.mark.parametrize(("text", "seconds"), SECONDS.items())
def test_nodes_of_0_2_understand_the_retention_that_they_get(text: str, seconds: int) -> None:
    meta = {"name": "demo", "namespace": "apps", "uid": "1"}
    spec = {"retention": text, "clusterRef": {"name": "demo"}, "strategy": "auto"}
    body = {"metadata": meta, "spec": spec}

    for sent in settings.settings(parse_cluster(body)), parse_policy(body).spec.body("demo"):
        assert re.fullmatch(RETENTION_OF_0_2, sent["retention"])
        assert parse_duration_s(sent["retention"]) == seconds


@pytest.mark.parametrize("text", ["4w", "90min", "forever", "6m", "0s"])
def test_a_retention_of_0_2_and_an_invalid_one_keep_their_spelling(text: str) -> None:
    assert stored_retention(text) == text


def test_prometheus_gets_the_scrape_interval_in_seconds() -> None:
    meta = {"name": "demo", "namespace": "apps", "uid": "1"}
    cluster = parse_cluster({"metadata": meta, "spec": {"monitoring": {"interval": "1min"}}})
    assert monitors.pod_monitor(cluster)["spec"]["podMetricsEndpoints"][0]["interval"] == "60s"
