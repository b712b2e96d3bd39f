"""An app that runs in a pod, streams answers in many chats, and follows each as a second tab would.

It also records how the shards' leaders are spread. The app runs until /tmp/stop exists.
/tmp/history has a JSON array for each answer, and for each look at the cluster.
"""

import asyncio
import itertools
import json
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

from contextstore import AsyncStore, ContextStoreError

CHATS, WORDS, WORD_S = 6, 20, 0.2
if "CA_FILE" in os.environ:
    os.environ["CONTEXTSTORE_CA_CERT"] = Path(os.environ["CA_FILE"]).read_text()
records: list[object] = []


def is_over() -> bool:
    return Path("/tmp/stop").exists()


async def ask(_window: object) -> AsyncIterator[str]:
    for number in range(WORDS):
        await asyncio.sleep(WORD_S)
        yield f"{number} "


async def converse(store: AsyncStore, name: str) -> None:
    chat, updates = store.context(name), itertools.count()
    await chat.append({"role": "system", "content": "Count."})

    async def follow() -> None:
        async for event in chat.events():
            if event.type == "text":
                next(updates)

    tab = asyncio.create_task(follow())
    for turn in itertools.takewhile(lambda _: not is_over(), itertools.count()):
        reply = await chat.respond({"id": f"q{turn}", "role": "user", "content": "Go"}, ask)
        answer, before = await reply.result(), updates
        updates = itertools.count()
        records.append(["answer", answer.ending, len(answer.text.split()) == WORDS, next(before)])
    assert not tab.done(), tab.result()
    tab.cancel()


async def watch(admin: AsyncStore) -> None:
    while not is_over():
        try:
            view = await admin.request("GET", "/v1/cluster")
            shards = [{at: one[at] for at in ("leader", "is_system")} for one in view["shards"]]
            nodes = [{at: one[at] for at in ("is_alive", "draining")} for one in view["nodes"]]
            records.append(["view", time.monotonic(), {"shards": shards, "nodes": nodes}])
        except ContextStoreError as error:
            print(error, flush=True)
        await asyncio.sleep(1)


async def main() -> None:
    url, discover = os.environ["URL"], "PROXY" not in os.environ
    async with (
        AsyncStore(url, api_key=os.environ["KEY"], discover=discover) as store,
        AsyncStore(url, api_key=os.environ["ADMIN_KEY"], discover=False) as admin,
    ):
        names = [f"{os.environ['RUN']}-{number}" for number in range(CHATS)]
        await asyncio.gather(watch(admin), *(converse(store, name) for name in names))


asyncio.run(main())
Path("/tmp/history").write_text("".join(json.dumps(record) + "\n" for record in records))
print("HISTORY IS COMPLETE", flush=True)
time.sleep(600)  # The test reads the file, and deletes the pod.
