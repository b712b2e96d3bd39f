"""A Postgres in the cluster, for tests of the archive.

The image is ours with Debian's Postgres, so no registry is needed. The data is on a volume, so that
the pod can be deleted and return.
"""

from typing import Any

from drivers.images import POSTGRES_PROGRAMS as PROGRAMS
from drivers.kubernetes_cli import Failed, apply, kubectl, until

USER, DATABASE = "contextstore", "postgres"
START = f"""set -e
data=/var/lib/postgres/data
if [ ! -f $data/PG_VERSION ]; then
  printf %s "$PASSWORD" > /tmp/password
  {PROGRAMS}/initdb -D $data -U {USER} --auth-local=trust --auth-host=scram-sha-256 \\
    --pwfile=/tmp/password --no-sync -E UTF8 --locale=C
  echo "host all all all scram-sha-256" >> $data/pg_hba.conf
fi
# Kubernetes gives the volume's group access at each mount, which Postgres does not accept.
chmod 700 $data
exec {PROGRAMS}/postgres -D $data -h '*' -k /tmp -c fsync=off
"""
LABELS = {"app": "pg"}


class PostgresPod:
    """StatefulSet `pg` and Service `pg`, in a namespace that admits only pods of the restricted
    standard."""

    def __init__(self, namespace: str, image: str) -> None:
        self._namespace = namespace
        self._image = image

    def uri(self, password: str) -> str:
        return f"postgresql://{USER}:{password}@pg.{self._namespace}.svc:5432/{DATABASE}?sslmode=disable"

    def start(self, password: str) -> None:
        """Create the server, with this password at its first start."""
        container: dict[str, Any] = {
            "name": "postgres",
            "image": self._image,
            "command": ["sh", "-c", START],
            "env": [{"name": "PASSWORD", "value": password}],
            "ports": [{"containerPort": 5432}],
            "volumeMounts": [{"name": "data", "mountPath": "/var/lib/postgres"}],
            "readinessProbe": {
                "exec": {"command": [f"{PROGRAMS}/pg_isready", "-h", "127.0.0.1"]},
                "periodSeconds": 1,
            },
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
        }
        pod = {
            "containers": [container],
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 10001,
                "fsGroup": 10001,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "terminationGracePeriodSeconds": 5,
        }
        claim = {
            "metadata": {"name": "data"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
        }
        apply(
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": "pg"},
                "spec": {"selector": LABELS, "ports": [{"port": 5432}]},
            },
            {
                "apiVersion": "apps/v1",
                "kind": "StatefulSet",
                "metadata": {"name": "pg"},
                "spec": {
                    "serviceName": "pg",
                    "replicas": 1,
                    "selector": {"matchLabels": LABELS},
                    "template": {"metadata": {"labels": LABELS}, "spec": pod},
                    "volumeClaimTemplates": [claim],
                    "persistentVolumeClaimRetentionPolicy": {
                        "whenDeleted": "Delete",
                        "whenScaled": "Retain",
                    },
                },
            },
            namespace=self._namespace,
        )
        self.wait_ready()

    def wait_ready(self) -> None:
        until("Postgres responds", lambda: self.ask("SELECT 1") == ["1"])

    def stop(self) -> None:
        """Kill the pod without a replacement. Its volume stays."""
        kubectl("-n", self._namespace, "scale", "statefulset/pg", "--replicas=0")
        kubectl(
            "-n",
            self._namespace,
            "delete",
            "pod",
            "pg-0",
            "--grace-period=0",
            "--force",
            "--ignore-not-found",
        )

    def restart(self) -> None:
        kubectl("-n", self._namespace, "scale", "statefulset/pg", "--replicas=1")

    def change_password(self, password: str) -> None:
        """Change the password, and end the connections that used the old one."""
        self.ask(f"ALTER USER {USER} PASSWORD '{password}'")
        self.ask(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name ="
            " 'contextstore'"
        )

    def ask(self, statement: str) -> list[str]:
        """The rows of the result, one in each line, with columns separated by `|`."""
        words = (
            f"{PROGRAMS}/psql",
            "-h",
            "/tmp",
            "-U",
            USER,
            "-d",
            DATABASE,
            "-AtXq",
            "-c",
            statement,
        )
        return kubectl("-n", self._namespace, "exec", "pg-0", "--", *words).splitlines()

    def delete(self) -> None:
        try:
            kubectl(
                "-n",
                self._namespace,
                "delete",
                "statefulset/pg",
                "service/pg",
                "--ignore-not-found",
                "--timeout=60s",
            )
        except Failed as error:
            print(f"Postgres is not deleted: {error}")
