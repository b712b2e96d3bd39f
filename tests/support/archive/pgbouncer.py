"""Runs a real PgBouncer between a test and its Postgres.

PgBouncer comes from the machine's packages. It refuses to run as root, so root starts it as the
user `nobody`.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.archive.postgres import NOBODY, PASSWORD, USER, PostgresServer
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until

SETTINGS = """
[databases]
* = host=127.0.0.1 port={server}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = scram-sha-256
auth_file = {folder}/users
pool_mode = {mode}
default_pool_size = {sessions}
"""


class Pooler:
    """A running PgBouncer."""

    def __init__(self, server: PostgresServer, port: int) -> None:
        self._server, self._port = server, port

    def dsn(self, direct: str) -> str:
        """The URI of the same database through the pooler."""
        return direct.replace(f":{self._server.port}/", f":{self._port}/")


@contextmanager
def pgbouncer(server: PostgresServer, mode: str, sessions: int) -> Iterator[Pooler]:
    """Start a pooler in pool mode `mode`. All clients of a database share at most `sessions` server
    connections."""
    # Debian installs it in /usr/sbin, which is only in root's PATH.
    program = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if program is None:
        skip_outside_ci("pgbouncer is not installed: apt-get install pgbouncer")
    with tempfile.TemporaryDirectory(prefix="contextstore-pgbouncer-") as name:
        folder, port = Path(name), free_port()
        folder.chmod(0o755)
        (folder / "users").write_text(f'"{USER}" "{PASSWORD}"\n')
        settings, log = folder / "pgbouncer.ini", folder / "log"
        values = {"server": server.port, "port": port, "mode": mode, "sessions": sessions}
        settings.write_text(SETTINGS.format(folder=folder, **values))
        user = NOBODY if os.geteuid() == 0 else None
        with log.open("wb") as out:
            words = [program, str(settings)]
            process = subprocess.Popen(words, stdout=out, stderr=out, user=user, group=user)

        def is_settled() -> bool:
            return process.poll() is not None or b"process up" in log.read_bytes()

        try:
            wait_until(is_settled, "PgBouncer to be up")
            assert process.poll() is None, log.read_text()
            yield Pooler(server, port)
        finally:
            # After SIGTERM newer versions wait for their clients.
            process.kill()
            process.wait(30)
