"""Writes the synchronous half of the Python client from the asynchronous one.

`contextstore/async_store.py` is the source of `contextstore/store.py`. A test checks that they
belong together.
"""

import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "clients/python/contextstore"
SOURCE, TARGET = PACKAGE / "async_store.py", PACKAGE / "store.py"

REPLACED = (
    (r'^""".*?"""', '"""The client for threads. `tools/make_sync_client.py` makes it."""'),
    (r"import anyio\n|with anyio\.CancelScope.*\n +", ""),
    (r"AsyncGenerator\[(.+), None\]", r"Generator[\1, None, None]"),
    (r"Awaitable, |Awaitable\[(\w+)\]", r"\1"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\basync |\bawait ", ""),
    (r"\basyncio\b", "time"),
    (r"__a(?=enter__|exit__)", "__"),
    (r"\basync_(?=transport)| +A `ClientSession` of aiohttp.*\n", ""),
)


def sync_client() -> str:
    """The source of `store.py`."""
    text = SOURCE.read_text("utf-8")
    for pattern, replacement in REPLACED:
        text = re.sub(pattern, replacement, text)
    for arguments in (["check", "--fix", "--unsafe-fixes", "--select=I,UP028"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "-"]
        command += ["--stdin-filename", str(TARGET)]
        text = subprocess.run(
            command, input=text, stdout=subprocess.PIPE, text=True, check=True, cwd=PACKAGE
        ).stdout
    return text


if __name__ == "__main__":
    TARGET.write_text(sync_client(), "utf-8")
