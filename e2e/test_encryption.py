"""Traffic between pods is encrypted, and TLS for clients is switched while the cluster runs."""

import json
from collections.abc import Callable
from contextlib import ExitStack

from drivers.client_pod import ClientPod, ContextKey
from drivers.environments import ROOT
from drivers.kubernetes_cli import kubectl, run, until
from drivers.store_cluster import Cluster

HANDSHAKES = """
import json, socket, ssl, sys
host, folder, found = sys.argv[1], "/etc/contextstore/peer-tls/", []
for has_certificate in (True, False):
    context = ssl.create_default_context(cafile=folder + "ca.crt")
    if has_certificate:
        context.load_cert_chain(folder + "tls.crt", folder + "tls.key")
    with context.wrap_socket(socket.create_connection((host, 4001)), server_hostname=host) as tls:
        # A TLS 1.3 server sends a session ticket only after it has accepted the client.
        tls.sendall(b"no frame" * 100)
        version = tls.version()
        try:
            tls.recv(1)
        except OSError:
            pass
        found.append([version, tls.session.has_ticket])
print(json.dumps(found))
"""
APPENDS = """
chat = store.context("{}")
for _ in range(20):
    chat.append({{"role": "user", "content": "Where is my order?"}})
print(len(list(chat.history())))
"""


def test_the_port_for_nodes_has_mutual_tls_and_the_port_for_clients_follows_the_spec(
    another: Callable[..., Cluster],
) -> None:
    cluster = another("switched")
    cluster.wait_ready(3)
    host = f"switched-1.switched-peers.{cluster.namespace}.svc"
    in_pod = ("-n", cluster.namespace, "exec", cluster.pod(0), "-c", "node", "--")
    handshakes = json.loads(kubectl(*in_pod, "python3", "-c", HANDSHAKES, host))
    assert handshakes == [["TLSv1.3", True], ["TLSv1.3", False]]

    with ExitStack() as stack:
        key = ContextKey(cluster, "switched-app")
        stack.callback(key.delete)
        key.wait()
        for mode, scheme in (("SelfSigned", "https"), ("Disabled", "http")):
            with cluster.one_unavailable_at_most():
                cluster.apply(tls={"mode": mode})
                until(
                    "the Secret has the new URL",
                    lambda scheme=scheme: key.variables()["CONTEXTSTORE_URL"].startswith(
                        f"{scheme}:"
                    ),
                )
                # An app that restarts now loses no call, although the other pods have yet to
                # restart.
                app = ClientPod(cluster, f"by-{scheme}", key)
                stack.callback(app.delete)
                written = 0
                while not written or not cluster.is_ready(3):
                    written += 20
                    assert app.run(APPENDS.format(scheme)) == str(written)
            print(f"{written} appends by {scheme} during the switch")
            assert ("CONTEXTSTORE_CA_CERT" in key.variables()) == (scheme == "https")
            check_scheme(cluster, scheme)


def check_scheme(cluster: Cluster, scheme: str) -> None:
    """The status, the nodes and the kubectl plugin use it, and the first messages are there."""
    endpoints = cluster.get()["status"]["endpoints"]
    assert endpoints["client"] == f"{scheme}://switched.{cluster.namespace}.svc:4000"
    assert ("caConfigMap" in endpoints) == (scheme == "https")
    nodes = cluster.ask("GET", "/shards")[1]["nodes"]
    assert {node["url"].partition(":")[0] for node in nodes} == {scheme}
    plugin = str(ROOT / "operator/kubectl-contextstore")
    shown = run(plugin, "show", "switched", "https", "-n", cluster.namespace)
    assert "Where is my order?" in shown
