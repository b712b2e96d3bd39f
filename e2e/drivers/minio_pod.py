"""An S3 server in the cluster, for tests of backups: MinIO, with a certificate of a private
authority.

The image has only the static program of `tools/programs.py`, so no registry is needed. A second
container, of our image, can read the server's files and signal its process.
"""

from datetime import UTC, datetime
from typing import Any

from context_operator.credentials import certificates
from drivers.kubernetes_cli import apply, kubectl, until

USER, PASSWORD, BUCKET = "contextstore", "a-secret-of-a-test", "backups"
FILES = f"/data/{BUCKET}"
LABELS = {"app": "minio"}
RESTRICTED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
SIGNAL = """
import glob, os, signal, sys, time
name, pattern = sys.argv[1:]
known = set(glob.glob(pattern))
(pid,) = [int(path.split("/")[2]) for path in glob.glob("/proc/[0-9]*/comm")
          if open(path).read() == "minio\\n"]
print("watching", flush=True)
while pattern and not set(glob.glob(pattern)) - known:
    time.sleep(0.001)
os.kill(pid, signal.Signals[name])
"""
"""Sends a signal to the server, as soon as a new file matches the pattern, if there is one."""


class MinioPod:
    """StatefulSet and Service `minio` with the bucket `BUCKET`, in a namespace of their own."""

    def __init__(self, namespace: str, image: str, tools_image: str) -> None:
        self._namespace, self._image, self._tools_image = namespace, image, tools_image
        self._host = f"minio.{namespace}.svc"
        self._authority = certificates.make_authority("minio", datetime.now(UTC))

    def destination(self, path: str) -> dict[str, Any]:
        """A `destination` of a ContextCluster. It needs the Secret of `admit`."""
        return {
            "url": f"s3://{BUCKET}/{path}",
            "endpoint": f"https://{self._host}:9000",
            "region": "us-east-1",
            "credentialsSecretRef": {"name": "s3"},
            "caSecretRef": {"name": "s3-ca"},
        }

    def admit(self, namespace: str, password: str = PASSWORD) -> None:
        """Create or change the Secrets that a namespace needs."""
        apply(
            _secret("s3", {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": password}),
            _secret("s3-ca", {"ca.crt": self._authority.certificate}),
            namespace=namespace,
        )

    def start(self) -> None:
        pair = certificates.issue(self._authority, [self._host], datetime.now(UTC))
        settings = {
            "MINIO_ROOT_USER": USER,
            "MINIO_ROOT_PASSWORD": PASSWORD,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_CI_CD": "on",  # reserves less memory, and accepts a folder on the root disk
            "HOME": "/data",
        }
        data = {"name": "data", "mountPath": "/data"}
        tools = {"image": self._tools_image, "volumeMounts": [data], "securityContext": RESTRICTED}
        server = {
            "name": "minio",
            "image": self._image,
            "command": ["/usr/bin/minio", "server", "--quiet", "--certs-dir=/tls", "/data"],
            "env": [{"name": name, "value": value} for name, value in settings.items()],
            "volumeMounts": [data, {"name": "tls", "mountPath": "/tls"}],
            "startupProbe": {
                "httpGet": {"path": "/minio/health/cluster", "port": 9000, "scheme": "HTTPS"},
                "periodSeconds": 1,
                "failureThreshold": 300,
            },
            "securityContext": RESTRICTED,
        }
        pod = {
            "initContainers": [{**tools, "name": "bucket", "command": ["mkdir", "-p", FILES]}],
            "containers": [server, {**tools, "name": "tools", "command": ["sleep", "infinity"]}],
            "shareProcessNamespace": True,
            "enableServiceLinks": False,
            "volumes": [
                {"name": "data", "emptyDir": {}},
                {"name": "tls", "secret": {"secretName": "minio"}},
            ],
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 10001,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "terminationGracePeriodSeconds": 1,
        }
        apply(
            _secret("minio", {"public.crt": pair.certificate, "private.key": pair.key}),
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": "minio"},
                "spec": {"selector": LABELS, "ports": [{"port": 9000}]},
            },
            {
                "apiVersion": "apps/v1",
                "kind": "StatefulSet",
                "metadata": {"name": "minio"},
                "spec": {
                    "serviceName": "minio",
                    "selector": {"matchLabels": LABELS},
                    "template": {"metadata": {"labels": LABELS}, "spec": pod},
                },
            },
            namespace=self._namespace,
        )
        ready = ("get", "statefulset", "minio", "-o", "jsonpath={.status.readyReplicas}")
        until("MinIO is ready", lambda: kubectl("-n", self._namespace, *ready) == "1")

    def command(self, *words: str) -> list[str]:
        """The arguments of kubectl for a command with access to the server's files."""
        return ["-n", self._namespace, "exec", "minio-0", "-c", "tools", "--", *words]

    def signal_command(self, name: str, pattern: str = "") -> list[str]:
        """As `command`, for `SIGNAL`. `pattern` is relative to the bucket. After SIGKILL,
        Kubernetes starts the server again with its files."""
        return self.command("python3", "-c", SIGNAL, name, pattern and f"{FILES}/{pattern}")

    def signal(self, name: str) -> None:
        kubectl(*self.signal_command(name))

    def objects(self, folder: str) -> list[str]:
        """The names directly below a folder of the bucket."""
        return kubectl(*self.command("sh", "-c", f"ls {FILES}/{folder} || true")).split()

    def damage(self, path: str) -> None:
        """Change one byte of the largest object of a destination, through the API, so that the
        server's own checksums match."""
        self._with_store(f"""
path = max(store.list("{path}/objects").collect(), key=lambda one: one["size"])["path"]
data = bytearray(store.get(path).bytes())
data[len(data) // 2] ^= 1
store.put(path, bytes(data))
""")

    def remove(self, folder: str) -> None:
        """Delete the objects of a folder."""
        self._with_store(f'store.delete([one["path"] for one in store.list("{folder}").collect()])')

    def _with_store(self, code: str) -> None:
        options = {
            "endpoint": "https://127.0.0.1:9000",
            "access_key_id": USER,
            "secret_access_key": PASSWORD,
            "client_options": {"allow_invalid_certificates": True},
        }
        opening = f"from obstore.store import S3Store\nstore = S3Store({BUCKET!r}, **{options!r})"
        kubectl(*self.command("python3", "-c", f"{opening}\n{code}"))


def _secret(name: str, entries: dict[str, str]) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries}
