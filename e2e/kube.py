"""`make kube`: from a clone to a ready cluster and a first append from a pod.

Starts a local Kubernetes with a kubeconfig of its own: kind if Docker runs, else e2e/localkube,
which needs root on Debian 12. Then it installs the chart and applies examples/kubernetes/. A second
run keeps the Kubernetes and its data. Your own kube contexts are used only with --context.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import programs
from drivers.environments import IMAGE, ROOT, STATE, Localkube, local
from drivers.kubernetes_cli import Failed, Unavailable, kubectl

NAME = "contextstore"
PROGRESS_S = 15


def main() -> None:
    options = parsed_arguments()
    if options.context:
        deploy_to(options.context, options.image)
    elif options.delete:
        local(options.name).down()
        shutil.rmtree(STATE / options.name, ignore_errors=True)
        print(f"The local Kubernetes {options.name!r} and its data are deleted.")
    elif options.prepare:
        with progress("Still downloading and building"):
            local(options.name).prepare()
        print("The programs are ready. `make kube` starts the local Kubernetes.")
    else:
        print("Starting a local Kubernetes. The first time takes several minutes.", flush=True)
        kubernetes = local(options.name)
        with progress("Still preparing Kubernetes and the images"):
            image = kubernetes.up()
            if isinstance(kubernetes, Localkube):
                kubernetes.load_trial_postgres()
        script = write_shell_script(options.name)
        deploy(image)
        named = "" if options.name == NAME else f" --name {options.name}"
        print(
            f"\nThe cluster is ready.\n"
            f"  Use it in this shell:  . {script}\n"
            f"  Open its console:      kubectl port-forward service/demo 4100:4000\n"
            f"  Show its key:          kubectl get secret demo-api-key"
            f" -o jsonpath='{{.data.api-key}}' | base64 -d\n"
            f'  Delete all of it:      make kube ARGS="--delete{named}"'
        )


def parsed_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make kube ARGS=…", description=__doc__)
    parser.add_argument("--name", default=NAME, help="name of the local Kubernetes")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--prepare", action="store_true", help="only download and build programs")
    action.add_argument("--delete", action="store_true", help="delete the local Kubernetes")
    action.add_argument("--context", help="use this context of your kubeconfig; needs --image")
    parser.add_argument("--image", metavar="REPOSITORY:TAG", help="what `make image` has built")
    options = parser.parse_args()
    if bool(options.context) != bool(options.image):
        parser.error("give --context together with --image, an image that it can pull")
    if options.image and not re.fullmatch(r"[^@\s]+:[\w.-]+", options.image):
        parser.error("--image needs a tag, such as registry.example/contextstore:0.7.0")
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]*", options.name):
        parser.error("--name may have lowercase letters, digits and hyphens")
    return options


def deploy_to(context: str, image: str) -> None:
    """Deploy through a copy of one context, so that the user's current context stays."""
    programs.provide("kubectl", "helm")
    with tempfile.NamedTemporaryFile("w") as config:
        config.write(kubectl("config", "view", "--minify", "--flatten", "--context", context))
        config.flush()
        os.environ["KUBECONFIG"] = config.name
        deploy(image)


def deploy(image: str) -> None:
    repository, _, tag = image.rpartition(":")
    values = (
        "" if image == IMAGE else f" --set-string image.repository={repository},image.tag={tag}"
    )
    show(
        "helm upgrade --install contextstore helm/contextstore -n contextstore --create-namespace"
        f" --wait{values}",
        quiet=True,
    )
    if not kubectl("get", "contextcluster/demo", "--ignore-not-found"):
        show("kubectl apply -f examples/kubernetes/minimal.yaml")
    show("kubectl wait --for=condition=Ready contextcluster/demo --timeout=10m")
    show("kubectl get contextclusters")
    kubectl("delete", "job/first-append", "--ignore-not-found")
    app = (ROOT / "examples/kubernetes/app.yaml").read_text("utf-8")
    print("\n$ kubectl apply -f examples/kubernetes/app.yaml")
    print(kubectl("apply", "-f", "-", stdin=app.replace(IMAGE, image)), end="")
    show("kubectl wait --for=condition=Complete job/first-append --timeout=5m")
    show("kubectl logs job/first-append")


def show(command: str, *, quiet: bool = False) -> None:
    """Print a command and run it. Raises `Failed`."""
    print(f"\n$ {command}", flush=True)
    output = subprocess.DEVNULL if quiet else None
    with progress("Still waiting for pods"):
        done = subprocess.run(shlex.split(command), cwd=ROOT, stdout=output, check=False)
    if done.returncode:
        raise Failed(f"that command failed. These are the pods:\n{kubectl('get', 'pods', '-A')}")


@contextmanager
def progress(what: str) -> Iterator[None]:
    """Print a line with the elapsed time every `PROGRESS_S` seconds, until the block ends."""
    began, ended = time.monotonic(), threading.Event()
    # In a terminal, localkube and Docker may have left a status line unfinished.
    clear = "\r\033[K" if sys.stdout.isatty() else ""

    def report() -> None:
        while not ended.wait(PROGRESS_S):
            minutes, seconds = divmod(round(time.monotonic() - began), 60)
            print(f"{clear}  {what} ({minutes}:{seconds:02})", flush=True)

    thread = threading.Thread(target=report)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def write_shell_script(name: str) -> Path:
    """Write the script that gives a shell this Kubernetes, kubectl and helm. Returns its path."""
    folders = {str(Path(str(shutil.which(each))).parent) for each in ("kubectl", "helm")}
    path = os.pathsep.join([*sorted(folders), str(ROOT / "operator")])  # `kubectl contextstore`
    script = STATE / name / "env"
    script.parent.mkdir(parents=True, exist_ok=True)
    script.write_text(
        f"export KUBECONFIG={shlex.quote(os.environ['KUBECONFIG'])}\n"
        f'export PATH={shlex.quote(path)}:"$PATH"\n'
    )
    return script.relative_to(ROOT)


if __name__ == "__main__":
    try:
        main()
    except (Unavailable, Failed, subprocess.SubprocessError) as error:
        sys.exit(f"make kube: {error}")
