"""Runs in a node's pod: fills a cluster, and reads all that a restore must bring back.

python3 -c SOURCE KEY fill CONTEXTS    # writes contexts of many kinds
python3 -c SOURCE KEY photo            # writes the context `photo`, with a file of 2 MB
python3 -c SOURCE KEY read             # prints {path: response} for all that is there
python3 -c SOURCE KEY read-again       # the same for the paths on standard input
"""

import base64
import http.client
import json
import os
import random
import ssl
import sys
from typing import Any

KEY, COMMAND, *ARGUMENTS = sys.argv[1:]
LOAD = "load"
"""Prefix of the contexts that an app is writing to. Only their past is read."""

if os.environ.get("CONTEXTSTORE_TLS_CERT_FILE"):
    node: Any = http.client.HTTPSConnection(
        "127.0.0.1", 4000, context=ssl._create_unverified_context()
    )
else:
    node = http.client.HTTPConnection("127.0.0.1", 4000)


def ask(method: str, path: str, body: Any = None) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {KEY}", "Content-Type": "application/json"}
    while True:
        node.request(method, f"/v1{path}", None if body is None else json.dumps(body), headers)
        response = node.getresponse()
        value = json.loads(response.read() or "null")
        if response.status not in (429, 503):
            return response.status, value


def must(method: str, path: str, body: Any = None) -> Any:
    status, value = ask(method, path, body)
    assert status < 300, (method, path, status, value)
    return value


def fill(contexts: int) -> None:
    policy = {"strategy": "last_n", "config": {"limit": 30}, "token_budget": 4000}
    must("PUT", "/policies/support", policy)
    for number in range(contexts):
        path = f"/contexts/chat-{number}"
        own = {"policy": {"ref": "support"}} if number % 2 else {"token_budget": 3000}
        must("PUT", path, {**own, "metadata": {"user": f"u{number}"}})
        for batch in range(4):
            messages = [
                {
                    "id": f"m-{batch}-{at}",
                    "role": ("user", "assistant")[at % 2],
                    "content": random.randbytes(120).hex(" ", 4),
                }
                for at in range(20)
            ]
            must("POST", f"{path}/messages", {"messages": messages})
            if batch == 0 and number % 3 == 0:
                must("PUT", f"{path}/messages/1/pin")
        if number % 4 == 0:
            fork = must("POST", f"{path}/fork", {"seq": 30})["id"]
            message = {"id": "other", "role": "user", "content": "Another way"}
            must("POST", f"/contexts/{fork}/messages", {"message": message})
        if number % 5 == 0:
            summary = [{"role": "user", "content": f"Summary {number}"}]
            must("POST", f"{path}/compact", {"replacement": summary})


def add_photo() -> None:
    picture = b"\xff\xd8\xff" + random.randbytes(2_000_000)
    url = "data:image/jpeg;base64," + base64.b64encode(picture).decode()
    message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
    must("POST", "/contexts/photo/messages?create=true", {"message": message})


def paths() -> list[str]:
    found = ["/policies"]
    page = must("GET", "/contexts?limit=200")
    assert len(page["contexts"]) < 200
    for listed in page["contexts"]:
        path = f"/contexts/{listed['id']}"
        context = must("GET", path)
        version, last_seq = context["version"], context["last_seq"]
        if not listed["id"].startswith(LOAD):
            found += [path, f"{path}/context?explain=true", f"{path}/context?format=openai"]
        found += [
            f"{path}/context?at_version={at}" for at in range(max(1, version - 7), version + 1)
        ]
        found += [
            f"{path}/messages?from_seq={seq}&limit={min(1000, last_seq - seq + 1)}"
            for seq in range(1, last_seq + 1, 1000)
        ]
    return found


def read(path: str) -> tuple[int, Any]:
    status, value = ask("GET", path)
    if path.startswith(f"/contexts/{LOAD}") and status == 200:
        value = value["messages"]  # the rest describes the present
    if isinstance(value, dict):
        value.pop("incarnation", None)  # new after a restore, to void old stream tickets
    return status, value


if COMMAND == "fill":
    fill(int(ARGUMENTS[0]))
elif COMMAND == "photo":
    add_photo()
else:
    wanted = paths() if COMMAND == "read" else json.loads(input())
    print(json.dumps({path: read(path) for path in wanted}))
