"""The manual's example for the Gateway API carries live answers, through a real Traefik."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from drivers.environments import Environment, Localkube
from drivers.kubernetes_cli import apply, get, kubectl, run, until
from drivers.store_cluster import ANSWERS, Cluster
from support.machine.manual import block_with
from support.machine.project_tools import tool

pytestmark = pytest.mark.core

MODULE = "sigs.k8s.io/gateway-api@v1.5.1"
MODULE_SUM = "h1:RqVRIlkhLhUO8wOHKTLnTJA6o/1un4po4/6M1nRzdd0="
HOST = "edge.default.svc"

PROBE = f"""
import ssl, sys, urllib.request
trust = ssl.create_default_context(cadata=sys.stdin.read())
print(urllib.request.urlopen("https://{HOST}:8443/health/ready", context=trust).status)
"""

TRAEFIK = """
- {{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {{name: traefik}},
   spec: {{controllerName: traefik.io/gateway-controller}}}}
- {{apiVersion: v1, kind: ServiceAccount, metadata: {{name: edge}}}}
- {{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {{name: edge}},
   roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}},
   subjects: [{{kind: ServiceAccount, name: edge, namespace: default}}]}}
- {{apiVersion: v1, kind: Service, metadata: {{name: edge}},
   spec: {{selector: {{app: edge}}, ports: [{{port: 8443}}]}}}}
- apiVersion: v1
  kind: Pod
  metadata: {{name: edge, labels: {{app: edge}}}}
  spec:
    serviceAccountName: edge
    terminationGracePeriodSeconds: 1
    volumes: [{{name: program, hostPath: {{path: "{program}"}}}}]
    containers:
      - name: traefik
        image: "{image}"
        command: [/traefik, "--entrypoints.https.address=:8443", --providers.kubernetesgateway,
                  --accesslog, --global.checknewversion=false]
        volumeMounts: [{{name: program, mountPath: /traefik, readOnly: true}}]
"""


@pytest.fixture
def traefik(environment: Environment, image: str) -> Iterator[None]:
    if not isinstance(environment, Localkube):
        pytest.skip("Traefik's program is mounted from the host, which needs the local Kubernetes")
    tool("programs").provide("go", "traefik")
    module = json.loads(run("go", "mod", "download", "-json", MODULE))
    assert module["Sum"] == MODULE_SUM
    for crd in Path(module["Dir"]).glob("config/crd/standard/gateway.networking.k8s.io_*s.yaml"):
        kubectl("apply", "--server-side", "-f", str(crd))
    kubectl("wait", "--for=condition=Established", "crd", "--all")
    objects = yaml.safe_load(TRAEFIK.format(program=shutil.which("traefik"), image=image))
    apply(*objects, namespace="default")
    yield
    kubectl("delete", "pod/edge", "service/edge", "clusterrolebinding/edge")


@pytest.mark.usefixtures("traefik")
def test_live_answers_pass_a_gateway_with_tls_on_both_sides(
    another: Callable[..., Cluster],
) -> None:
    cluster = another("demo", "default", replicas=1, tls={"mode": "SelfSigned", "hosts": [HOST]})
    cluster.wait_ready(1)
    example = block_with("BackendTLSPolicy", "docs/operating/kubernetes.md", "yaml")
    # The cluster's own certificate stands in for a public one.
    example = example.replace("chats.example.com", HOST).replace(
        "chats-example-com", "demo-node-tls"
    )
    apply(*yaml.safe_load_all(example), namespace="default")
    # Traefik reports a route some seconds before it serves it.
    authority = get("configmap", "demo-ca", "default")["data"]["ca.crt"]
    probe = "exec", "-i", "edge", "--", "python3", "-c", PROBE
    until("Traefik serves the route", lambda: kubectl(*probe, stdin=authority))

    cluster.start_app("edge-app", program=ANSWERS, proxy_url=f"https://{HOST}:8443")
    until("many answers have passed", lambda: kubectl("logs", "edge").count("POST /v1/live") > 200)

    assert cluster.stop_answers("edge-app").updates >= 10
