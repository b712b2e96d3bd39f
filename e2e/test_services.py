"""A wrong password of the files' bucket is reported, and the right one needs no restart."""

from collections.abc import Callable, Iterator

import pytest

from conftest import NAMESPACE
from drivers.client_pod import ClientPod, ContextKey
from drivers.environments import Environment
from drivers.kubernetes_cli import apply, condition, kubectl, until
from drivers.minio_pod import MinioPod
from drivers.store_cluster import Cluster

KIND = "FilesHealthy"
PICTURE = r"""
import base64, json, os, random, struct, httpx2
header = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR" + struct.pack(">II", 640, 480)
picture = base64.b64encode(header + random.Random(1).randbytes(2_000_000)).decode()
api = httpx2.Client(
    base_url=os.environ["CONTEXTSTORE_URL"] + "/v1/contexts/photo",
    headers={"Authorization": "Bearer " + os.environ["CONTEXTSTORE_API_KEY"]},
    timeout=60,
)
"""
APPEND = """
image = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + picture}}
body = {"message": {"role": "user", "content": [image]}}
print(api.post("/messages?create=true", json=body).status_code)
"""
READ = """
response = api.get("/context?format=openai")
print(response.status_code, picture in response.text)
"""


@pytest.fixture
def minio(operator: str, image: str, environment: Environment) -> Iterator[MinioPod]:
    found = environment.minio_image()
    if not found:
        pytest.skip("no MinIO image: set E2E_MINIO_IMAGE to one built as in drivers/minio_pod.py")
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "bucket"}}
    apply(namespace, namespace="default")
    try:
        server = MinioPod("bucket", found, image)
        server.start()
        yield server
    finally:
        kubectl("delete", "namespace", "bucket", "--wait=false")


@pytest.mark.core
def test_a_wrong_password_of_the_bucket_is_reported_and_the_right_one_needs_no_restart(
    another: Callable[..., Cluster], minio: MinioPod, request: pytest.FixtureRequest
) -> None:
    minio.admit(NAMESPACE)
    cluster = another("pictures", replicas=1, files={"objectStorage": minio.destination("files")})
    key = ContextKey(cluster, "pictures-app", scopes=["read", "write"])
    request.addfinalizer(key.delete)
    app = ClientPod(cluster, "pictures-app", key)
    request.addfinalizer(app.delete)
    cluster.wait_ready(1)
    cluster.wait_condition(KIND, "True")
    pods = cluster.pods()
    assert app.run(PICTURE + APPEND) == "201"
    until("the picture is in the bucket", lambda: minio.objects("files"))

    minio.admit(NAMESPACE, "not-the-password")
    assert cluster.wait_condition(KIND, "False")["reason"] == "LoginRefused"
    assert condition(cluster.get(), "Degraded")["reason"] == "FilesUnavailable"
    until("there is an event", lambda: f"{KIND} is False" in cluster.warnings())
    until("the window fails", lambda: app.run(PICTURE + READ) == "503 False")

    minio.admit(NAMESPACE)
    cluster.wait_condition(KIND, "True", deadline_s=60)
    assert app.run(PICTURE + READ) == "200 True"
    cluster.wait_ready(1)
    assert cluster.pods() == pods
    restarts = "-o=jsonpath={.status.containerStatuses[*].restartCount}"
    assert kubectl("-n", NAMESPACE, "get", "pod", cluster.pod(0), restarts) == "0"
