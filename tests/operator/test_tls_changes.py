"""Nodes always have a certificate for each other, and TLS for clients changes while they run."""

from datetime import UTC, datetime

import pytest

from context_node.base.security.tls import shortest_validity
from context_operator.credentials import certificates
from context_operator.credentials.entries import entries
from context_operator.resources import names
from support.kubernetes.operator_runner import Operator, Run

DAY_S = 86400
MINE = {"mode": "Secret", "secretRef": {"name": "mine"}}


def secret(operator: Operator, name: str) -> dict[str, str]:
    return entries(operator.kubernetes.get("Secret", "apps", name))


def schemes(operator: Operator) -> set[str]:
    return {pod["metadata"]["annotations"][names.SCHEME] for pod in operator.kubernetes.all("Pod")}


def uids(operator: Operator) -> list[str]:
    return [pod["metadata"]["uid"] for pod in operator.kubernetes.all("Pod")]


@pytest.mark.slow
def test_tls_for_clients_is_switched_on_and_off_one_pod_at_a_time(run: Run) -> None:
    """The model of the cluster fails if a shard loses its majority."""

    async def check(operator: Operator) -> None:
        operator.use_the_real_date()
        operator.wish(replicas=3)
        await operator.rest(3)
        for_peers = secret(operator, "demo-peer-tls")
        for mode, scheme in (("SelfSigned", "https"), ("Disabled", "http")):
            operator.wish(tls={"mode": mode})
            await operator.until(lambda: len(schemes(operator)) == 2, "the first new pod")
            assert not operator.status["endpoints"]["client"].startswith(f"{scheme}:")
            await operator.reconcile()
            assert operator.status["endpoints"]["client"] == f"{scheme}://demo.apps.svc:4000"
            await operator.rest(3)
            assert schemes(operator) == {scheme}
            assert ("caConfigMap" in operator.status["endpoints"]) == (scheme == "https")
        assert secret(operator, "demo-peer-tls") == for_peers
        assert operator.events("Warning") == []

    run(check)


def test_a_missing_certificate_delays_the_switch_but_nothing_else(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.use_the_real_date()
        operator.wish(replicas=1)
        await operator.rest(1)
        before = uids(operator)
        operator.wish(replicas=2, tls=MINE)
        await operator.until(lambda: operator.status["nodes"] == "2/2", "another pod")
        assert "Secret mine" in operator.condition("Ready")["message"]
        assert (schemes(operator), uids(operator)[:1]) == ({"http"}, before)

        now = datetime.now(UTC)
        authority = certificates.make_authority("mine", now)
        pair = certificates.issue(authority, ["demo.apps.svc", "*.demo-peers.apps.svc"], now)
        data = {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": authority.certificate}
        metadata = {"name": "mine", "namespace": "apps"}
        operator.kubernetes.put({"kind": "Secret", "metadata": metadata, "stringData": data})
        await operator.rest(2)
        assert schemes(operator) == {"https"}

        before = uids(operator)
        operator.wish(tls={"mode": "SelfSigned"})
        await operator.reconcile()
        assert "Apps must read ConfigMap demo-ca" in operator.condition("Ready")["message"]
        shown = secret(operator, "demo-node-tls")
        assert shown["tls.crt"] == pair.certificate
        assert len(certificates.blocks(shown["ca.crt"])) == 2
        operator.seconds += 180
        await operator.rest(2)
        assert secret(operator, "demo-node-tls")["tls.crt"] != pair.certificate
        assert uids(operator) == before

    run(check)


@pytest.mark.slow
def test_the_certificate_for_nodes_and_its_authority_never_expire(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        before = uids(operator)
        for _ in range(certificates.AUTHORITY_DAYS // 300 + 2):
            operator.seconds += 300 * DAY_S
            await operator.reconcile()
            operator.seconds += 200
            await operator.reconcile()
            held = secret(operator, "demo-peer-tls")
            soon = datetime.fromisoformat(operator.now()).timestamp() + 300 * DAY_S
            assert shortest_validity(held["tls.crt"] + held["ca.crt"]).ends > soon
        assert uids(operator) == before

    run(check)
