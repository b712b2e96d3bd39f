"""H10: no route gives a text to somebody outside its audience, and no tool runs for another
sender. The routes come from the node, so a new one is tried too."""

from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any

import httpx
import pytest

from context_node.http.app import all_routes
from contextstore import Store
from support.nodes.processes import RunningNode, running_node
from support.pages.marked_chats import MARKER, MarkedChat

STEPS = 14
ROUTES = [route for route in all_routes() if route.takes_user]
QUERIES: dict[str, list[dict[str, Any]]] = {
    "getMessages": [{}, {"branch": "all", "format": "openai", "internal": True}],
    "getTail": [{"branch": "all"}, {"format": "ai-sdk"}],
    "exportContext": [{"notes": True}, {"format": "anthropic"}],
    "getWindow": [{"format": "openai"}, {"explain": True}],
    "streamUiEvents": [{"duration_s": 0.01}],
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("node"), "--shards", "2") as node:
        yield node


def responses(http: httpx.Client, chat: MarkedChat, user: str) -> Iterator[tuple[str, str]]:
    """Yield the name of each request that a user can cause, and its response."""
    random, last_seq = chat.random, chat.staff.info().last_seq
    ids = [each["id"] for each in chat.staff.page(branch="all").messages if "id" in each]
    words = " ".join(random.sample([*chat.kinds], min(len(chat.kinds), 25)))
    queries = QUERIES | {"searchContext": [{"q": words, "branch": "all", "internal": True}]}
    is_outsider = not (user == chat.owner or (user == chat.member and chat.has_member))
    for route in ROUTES:
        names = {"id": chat.id, "token": "t", "seq": random.randint(1, max(last_seq, 1))}
        names |= {"message_id": random.choice(ids or ["q"])}
        paths = {route.path.format(**names, sha256=each) for each in [*chat.files] or ["0" * 64]}
        for path in paths:
            if route.name == "streamContext":
                yield route.name, streamed(http, path, user, last_seq)
            elif route.method == "GET":
                for query in queries.get(route.name, [{}]):
                    yield route.name, http.get(path, params={**query, "user": user}).text
            elif is_outsider:
                response = http.request(route.method, path, params={"user": user}, json={})
                assert response.status_code >= 400 or not route.is_write, (route.name, user)
                yield route.name, response.text
    yield "listContexts", http.get("/v1/contexts", params={"user": user or "nobody"}).text
    if user == chat.owner:
        own = {"metadata": {"user": user}}
        yield "search", str(chat.store.search(words or "x", per_context=20, **own))
        yield "export", str([*chat.store.export(**own)])


def streamed(http: httpx.Client, path: str, user: str, last_seq: int) -> str:
    lines = []
    stream = http.stream("GET", path, params={"user": user}, timeout=httpx.Timeout(30, read=0.05))
    with suppress(httpx.ReadTimeout), stream as response:  # It has no end.
        for line in response.iter_lines():
            lines.append(line)
            if f'"seq":{last_seq},' in line:
                break
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_h10_no_marker_leaves_its_audience(node: RunningNode, seed: int) -> None:
    with Store(node.url) as store, httpx.Client(base_url=node.url) as http:
        chat, seen = MarkedChat(store, Random(seed), f"chat-{seed}"), set[str]()
        for _ in range(STEPS):
            chat.step()
            for user in chat.owner, chat.member, chat.random.choice(["", "stranger"]):
                for name, text in responses(http, chat, user):
                    for marker in MARKER.findall(text):
                        # A user's export has all that the model has read.
                        is_window = name in ("getWindow", "export")
                        assert chat.may_read(user, marker, is_window), (user, name, marker)
                        seen.add(marker)

        assert all(runner == asker for runner, asker in chat.runs)
        assert seen >= {each for each, kind in chat.kinds.items() if kind == "said"}
        assert "marksecret" not in str(chat.staff.page(branch="all").messages)
