"""A ContextCluster of a test, and pods with apps that use it and are validated."""

import base64
import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from drivers import validator
from drivers.kubernetes_cli import apply, condition, exec_with_long_output, get, kubectl, until
from drivers.watches import PodWatch
from support.cluster.leader_shares import excess, longest_excess_s, most_gained

LOAD = Path(__file__).resolve().parent / "load.py"
ANSWERS = LOAD.with_name("answers.py")
APPS = "contextstore.dev/e2e=app"
"""Label of the pods with apps."""
ASK = """
import json, os, sys, urllib.error, urllib.request, ssl
method, path, body = json.loads(sys.argv[1])
tls = os.environ.get("CONTEXTSTORE_TLS_CERT_FILE")
context = ssl._create_unverified_context() if tls else None
url = ("https" if tls else "http") + "://127.0.0.1:4000/v1" + path
headers = {"Authorization": "Bearer " + sys.argv[2], "Content-Type": "application/json"}
data = None if body is None else json.dumps(body).encode()
try:
    request = urllib.request.Request(url, data, headers, method=method)
    with urllib.request.urlopen(request, timeout=60, context=context) as response:
        print(json.dumps([response.status, json.loads(response.read() or "null")]))
except urllib.error.HTTPError as error:
    print(json.dumps([error.code, json.loads(error.read() or "null")]))
"""


class Answered(NamedTuple):
    """What an app with live answers has seen."""

    updates: float
    """How often a second tab got new text during an answer of 20 words, in the median."""
    excess_s: float
    """The longest time for which a node led far more shards than its share."""
    gained: int
    """The most shards that one of the first nodes has ever led beyond those that it began with."""


@dataclass
class Cluster:
    """A ContextCluster as a user handles it."""

    namespace: str
    name: str
    image: str
    spec: dict[str, Any] = field(default_factory=dict)

    # --- the resource -------------------------------------------------------------------------

    def apply(self, **changes: Any) -> None:
        self.spec = {**self.spec, **changes}
        body = {
            "apiVersion": "contextstore.dev/v1alpha1",
            "kind": "ContextCluster",
            "metadata": {"name": self.name},
            "spec": self.spec,
        }
        apply(body, namespace=self.namespace)

    def scale(self, replicas: int) -> None:
        kubectl("-n", self.namespace, "scale", f"ctxc/{self.name}", f"--replicas={replicas}")

    def annotate(self, what: str) -> None:
        kubectl(
            "-n",
            self.namespace,
            "annotate",
            f"ctxc/{self.name}",
            f"contextstore.dev/{what}",
            "--overwrite",
        )

    def get(self) -> dict[str, Any]:
        return get("contextcluster", self.name, self.namespace)

    def is_ready(self, replicas: int) -> bool:
        value = self.get()
        ready = condition(value, "Ready")
        status = value["status"]
        return (
            ready.get("status") == "True"
            and ready["observedGeneration"] == value["metadata"]["generation"]
            and status["nodes"] == f"{replicas}/{replicas}"
            and not status.get("operation")
        )

    def wait_ready(self, replicas: int, deadline_s: float = 240.0) -> None:
        until(
            f"{self.name} is ready with {replicas} nodes",
            lambda: self.is_ready(replicas),
            deadline_s,
        )

    def wait_condition(self, kind: str, status: str, deadline_s: float = 180.0) -> dict[str, Any]:
        """Wait until a condition has this status, and return it."""

        def found() -> dict[str, Any] | None:
            one = condition(self.get(), kind)
            return one if one.get("status") == status else None

        reached: dict[str, Any] = until(f"{kind} of {self.name} is {status}", found, deadline_s)
        return reached

    def wait_stalled(self, reason: str, deadline_s: float = 150.0) -> str:
        """Wait until the present spec has stalled for this reason. Returns the message."""
        seen: list[str] = []

        def found() -> str:
            value = self.get()
            one = condition(value, "Stalled")
            if (ready := f"{self.name}: {condition(value, 'Ready').get('message')}") not in seen:
                seen.append(ready)
                print(ready, flush=True)
            is_current = one.get("observedGeneration") == value["metadata"]["generation"]
            return one["message"] if is_current and one["reason"] == reason else ""

        message: str = until(f"{self.name} has stalled with {reason}", found, deadline_s)
        assert condition(self.get(), "Ready")["status"] == "False"
        return message

    def warnings(self) -> str:
        """Reason and message of its warning events."""
        selector = (
            f"--field-selector=type=Warning,involvedObject.uid={self.get()['metadata']['uid']}"
        )
        columns = "-o=custom-columns=:.reason,:.message"
        return kubectl("-n", self.namespace, "get", "events", selector, columns)

    def delete(self) -> None:
        kubectl("-n", self.namespace, "delete", "ctxc", self.name, "--timeout=60s")
        until(f"the pods of {self.name} are gone", lambda: not self.pods())

    # --- pods ---------------------------------------------------------------------------------

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def pods(self) -> dict[str, str]:
        """The uid of each pod, by name."""
        return self._of_pods(".metadata.uid")

    def machines(self) -> dict[str, str]:
        """The machine of each pod, by name."""
        return self._of_pods(".spec.nodeName")

    def claims(self) -> list[str]:
        """The volume claims of its pods, also of removed ones."""
        selector = f"app.kubernetes.io/instance={self.name}"
        return kubectl("-n", self.namespace, "get", "pvc", "-l", selector, "-o", "name").split()

    def spread(self, replicas: int) -> dict[str, str]:
        """Move the pods to different machines, because earlier drains and faults may have joined
        them. Returns the machine of each pod."""

        def crowded() -> list[str]:
            at = self.machines()
            return [name for name, machine in at.items() if list(at.values()).count(machine) > 1]

        for _ in range(3 * replicas):
            self.wait_ready(replicas)
            if not (names := crowded()):
                return self.machines()
            uid = self.pods()[names[-1]]
            kubectl("-n", self.namespace, "delete", "pod", names[-1])
            until(
                "the pod is another one",
                lambda uid=uid, name=names[-1]: self.pods().get(name) not in (None, uid),
            )
        raise AssertionError(f"the pods of {self.name} do not spread: {self.machines()}")

    def _of_pods(self, path: str) -> dict[str, str]:
        shown = f"jsonpath={{range .items[*]}}{{.metadata.name}}={{{path}}} {{end}}"
        text = kubectl(
            "-n",
            self.namespace,
            "get",
            "pods",
            "-l",
            f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component=node",
            "-o",
            shown,
        )
        return dict(one.split("=") for one in text.split())

    @contextmanager
    def one_unavailable_at_most(self) -> Iterator[None]:
        """Check with the API server's events that two pods are never unavailable at the same
        time."""
        watch = PodWatch(self.namespace, self.name, set(self.pods()))
        with watch:
            yield
        print(f"{self.name}: at most {watch.most} pod unavailable at once, {watch.events} events")
        assert watch.events > 0
        assert watch.most <= 1

    def ask(
        self, method: str, path: str, body: Any = None, ordinal: int = 0, key: str = ""
    ) -> tuple[int, Any]:
        """Send a request to the node of a pod, from inside the pod; by default with the operator's
        key."""
        key = (
            key
            or base64.b64decode(
                get("secret", f"{self.name}-cluster", self.namespace)["data"]["operator-key"]
            ).decode()
        )
        words = ("python3", "-c", ASK, json.dumps([method, path, body]), key)
        status, value = json.loads(
            kubectl("-n", self.namespace, "exec", self.pod(ordinal), "-c", "node", "--", *words)
        )
        return status, value

    # --- an app -------------------------------------------------------------------------------

    def start_app(
        self,
        run_name: str,
        machine: str = "",
        program: Path = LOAD,
        proxy_url: str = "",
        image: str = "",
    ) -> None:
        """Start an app pod that writes and reads until `stop_app`; by default on any machine. With
        the program `ANSWERS`, it streams answers until `stop_answers`. Another `image` gives it the
        client of another release."""
        is_tls = self.spec.get("tls", {}).get("mode", "Disabled") != "Disabled"
        ref = self.spec.get("auth", {}).get("apiKeysSecretRef", {}).get("name")
        key = {
            "secretKeyRef": {
                "name": ref or f"{self.name}-api-key",
                "key": "app" if ref else "api-key",
            }
        }
        admin_key = {"name": f"{self.name}-cluster", "key": "operator-key"}
        container: dict[str, Any] = {
            "name": "app",
            "image": image or self.image,
            "command": ["python3", "-c", program.read_text()],
            "env": [
                {
                    "name": "URL",
                    "value": (
                        f"{'https' if is_tls else 'http'}://{self.name}.{self.namespace}.svc:4000"
                    ),
                },
                {"name": "KEY", "valueFrom": key},
                {"name": "ADMIN_KEY", "valueFrom": {"secretKeyRef": admin_key}},
                {"name": "RUN", "value": run_name},
            ],
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
        }
        spec: dict[str, Any] = {
            "containers": [container],
            "nodeName": machine,
            "restartPolicy": "Never",
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 1,
            # The app is the validator. It must survive a short failure of its machine.
            "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
        }
        if proxy_url:
            container["env"][0]["value"] = proxy_url
            container["env"].append({"name": "PROXY", "value": "true"})
        if is_tls:
            container["env"].append({"name": "CA_FILE", "value": "/trust/ca.crt"})
            container["volumeMounts"] = [{"name": "trust", "mountPath": "/trust"}]
            spec["volumes"] = [{"name": "trust", "configMap": {"name": f"{self.name}-ca"}}]
        metadata = {"name": run_name, "labels": dict([APPS.split("=")])}
        apply(
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec},
            namespace=self.namespace,
        )
        until(
            "the app runs",
            lambda: (
                kubectl(
                    "-n", self.namespace, "get", "pod", run_name, "-o", "jsonpath={.status.phase}"
                )
                == "Running"
            ),
        )

    def app_machine(self, run_name: str) -> str:
        return kubectl(
            "-n", self.namespace, "get", "pod", run_name, "-o", "jsonpath={.spec.nodeName}"
        )

    def stop_app(self, run_name: str) -> validator.Verdict:
        """Stop the app, and fail the test unless one order of all operations explains every
        response."""
        verdict = validator.validate(self._history(run_name))
        print(f"{run_name}: {verdict}")
        assert verdict.wrong == []
        assert verdict.acknowledged >= 200
        return verdict

    def stop_answers(self, run_name: str) -> Answered:
        """Stop the app, and fail the test unless every answer has ended whole."""
        records = [*map(json.loads, self._history(run_name).splitlines())]
        answers = [each[1:] for each in records if each[0] == "answer"]
        samples = [(each[1], excess(each[2])) for each in records if each[0] == "view"]
        endings = Counter((ending, is_whole) for ending, is_whole, _ in answers)
        gained = most_gained([each[2] for each in records if each[0] == "view"])
        found = Answered(median(each[2] for each in answers), longest_excess_s(samples), gained)
        print(f"{run_name}: {dict(endings)}, {len(samples)} looks at the leaders, {found}")
        assert endings.keys() == {("completed", True)}
        return found

    def _history(self, run_name: str) -> str:
        kubectl("-n", self.namespace, "exec", run_name, "--", "touch", "/tmp/stop")

        def is_over() -> bool:
            log = kubectl("-n", self.namespace, "logs", run_name, "--tail=40")
            assert "Traceback" not in log, log
            return "HISTORY IS COMPLETE" in log

        until("the app has read everything back", is_over)
        history = exec_with_long_output(self.namespace, run_name, "cat", "/tmp/history")
        kubectl("-n", self.namespace, "delete", "pod", run_name, "--wait=false")
        return history
