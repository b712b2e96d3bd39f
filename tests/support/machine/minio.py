"""Runs a real S3 server for a test: MinIO, in a folder and on a free port."""

import os
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Literal

from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until

ACCESS_KEY, SECRET_KEY = "contextstore", "a-secret-of-a-test"
BUCKET = "backups"


class Minio:
    """A server with the bucket `BUCKET`. It can be killed and started again; its objects stay.
    With `certificates`, a folder with `public.crt` and `private.key`, it serves HTTPS."""

    def __init__(
        self, folder: Path, host: str = "127.0.0.1", certificates: Path | None = None
    ) -> None:
        if shutil.which("minio") is None:
            skip_outside_ci("MinIO is not installed: python tools/programs.py minio COMMAND")
        self._folder = folder
        self._certificates = certificates
        self._address = f"{host}:{free_port()}"
        self._process: subprocess.Popen[bytes] | None = None
        self.endpoint = f"{'https' if certificates else 'http'}://{self._address}"
        (folder / "data" / BUCKET).mkdir(parents=True, exist_ok=True)

    @property
    def environment(self) -> dict[str, str]:
        """What a command needs to use `s3://backups/…`."""
        return {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_REGION": "us-east-1",
        }

    def start(self) -> None:
        settings = {
            "MINIO_ROOT_USER": ACCESS_KEY,
            "MINIO_ROOT_PASSWORD": SECRET_KEY,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_CI_CD": "on",  # reserves less memory, and accepts a folder on the root disk
        }
        certificates = self._certificates or self._folder / "certificates"
        command = ["minio", "server", "--quiet", "--address", self._address]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [*command, "--certs-dir", str(certificates), str(self._folder / "data")],
                env=os.environ | settings,
                stdout=log,
                stderr=log,
            )
        wait_until(self._is_ready, "MinIO to start", deadline_s=60, every_s=0.05)

    def set_versioning(self, status: Literal["Enabled", "Suspended"]) -> None:
        body = f"<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"
        # curl signs the request. Before version 8.1 it needs the `=`, and the hash as a header.
        signed = "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"
        hashed = "--header", f"x-amz-content-sha256: {sha256(body.encode()).hexdigest()}"
        url = f"{self.endpoint}/{BUCKET}?versioning="
        command = ["curl", "-fsS", "--noproxy", "*", "-XPUT", *signed, *hashed, "-d", body, url]
        subprocess.run(command, check=True, timeout=30)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self._folder / "log").read_text()
        unverified = ssl.create_default_context()
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        try:
            url = f"{self.endpoint}/minio/health/cluster"
            with urllib.request.urlopen(url, timeout=5, context=unverified):
                return True
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return False


@contextmanager
def running_minio(
    folder: Path, host: str = "127.0.0.1", certificates: Path | None = None
) -> Iterator[Minio]:
    """A started server. Skips the test if MinIO is missing."""
    server = Minio(folder, host, certificates)
    try:
        server.start()
        yield server
    finally:
        server.kill()
