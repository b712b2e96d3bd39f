"""Starts a node for a run of pytest, before the tests import your app."""

import os
import re
import select
import subprocess
import tempfile


def pytest_configure(config):
    folder = tempfile.TemporaryDirectory()
    options = ["--port", "0", "--data-dir", folder.name, "--log-level", "warning"]
    node = subprocess.Popen(["contextstore", "dev", *options], stdout=subprocess.PIPE)
    for step in folder.cleanup, node.communicate, node.terminate:  # The last runs first.
        config.add_cleanup(step)
    has_output = select.select([node.stdout], [], [], 60)[0]
    url = has_output and re.search(r"http://\S+", node.stdout.read1().decode())
    assert url, "The node has not started."
    os.environ["CONTEXTSTORE_URL"] = url[0]
