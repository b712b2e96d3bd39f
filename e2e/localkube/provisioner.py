"""Gives each volume claim a directory that all machines see, and deletes released volumes.

    provisioner.py API_URL PKI_DIRECTORY VOLUMES_DIRECTORY

The provisioner in kube-controller-manager is not enough: its hostPath volumes ignore `fsGroup`,
so only root can write to them. These volumes are of the kind `local`.

The StorageClass parameter `pin` is a node label. A volume then stays on the nodes that have the
same value as the node of its first pod.
"""

import json
import shutil
import ssl
import sys
import time
import urllib.request
from pathlib import Path

NAME = "localkube/dir"
VOLUMES = "/api/v1/persistentvolumes"
POLL_INTERVAL_S = 1


class Provisioner:
    def __init__(self, url: str, pki: str, directory: str):
        self.url, self.directory = url, Path(directory)
        self.tls = ssl.create_default_context(cafile=f"{pki}/ca.crt")
        self.tls.load_cert_chain(f"{pki}/provisioner.crt", f"{pki}/provisioner.key")

    def run(self) -> None:
        while True:
            try:
                self.reconcile()
            except OSError as error:    # includes the API's errors; the next round tries again
                print(error, flush=True)
            time.sleep(POLL_INTERVAL_S)

    def reconcile(self) -> None:
        volumes = {v["metadata"]["name"]: v for v in self.call("GET", VOLUMES)["items"]}
        for name, volume in volumes.items():
            if (annotation(volume, "pv.kubernetes.io/provisioned-by") == NAME
                    and volume["status"].get("phase") == "Released"
                    and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"):
                shutil.rmtree(self.directory / name, ignore_errors=True)
                self.call("DELETE", f"{VOLUMES}/{name}")
        for claim in self.call("GET", "/api/v1/persistentvolumeclaims")["items"]:
            name = f"pvc-{claim['metadata']['uid']}"
            # Kubernetes adds this annotation once the claim is due, such as after scheduling.
            if (annotation(claim, "volume.kubernetes.io/storage-provisioner") == NAME
                    and name not in volumes and "volumeName" not in claim["spec"]):
                self.provision(name, claim)

    def provision(self, name: str, claim: dict) -> None:
        spec = claim["spec"]
        storage_class = self.call(
            "GET", f"/apis/storage.k8s.io/v1/storageclasses/{spec['storageClassName']}")
        # A local volume must have a node affinity. This one matches every node.
        term = {"key": "kubernetes.io/os", "operator": "Exists"}
        if label := storage_class.get("parameters", {}).get("pin"):
            selected = annotation(claim, "volume.kubernetes.io/selected-node")
            labels = self.call("GET", f"/api/v1/nodes/{selected}")["metadata"]["labels"]
            term = {"key": label, "operator": "In", "values": [labels.get(label, "")]}
        path = self.directory / name
        path.mkdir(exist_ok=True)
        path.chmod(0o777)
        self.call("POST", VOLUMES, {
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": NAME}},
            "spec": {
                "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                "storageClassName": spec["storageClassName"],
                "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
                "accessModes": spec["accessModes"],
                "capacity": spec["resources"]["requests"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
            }})

    def call(self, method: str, path: str, body: dict | None = None) -> dict:
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(),
                                         {"Content-Type": "application/json"}, method=method)
        with urllib.request.urlopen(request, context=self.tls, timeout=30) as response:
            return json.load(response)


def annotation(resource: dict, name: str) -> str | None:
    return resource["metadata"].get("annotations", {}).get(name)


if __name__ == "__main__":
    Provisioner(*sys.argv[1:]).run()
