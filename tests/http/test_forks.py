"""Forks over HTTP, from a real node."""

from pathlib import Path

import pytest

from context_node.replication.shards import shard_for
from context_node.service.contexts import forks
from support.nodes.node_service import appended, node_api
from support.nodes.running_nodes import SHARDS


async def test_a_fork_shares_the_history_and_goes_its_own_way(tmp_path: Path) -> None:
    path = "/v1/contexts/c1"
    async with node_api(tmp_path) as api:
        settings = {"token_budget": 200, "metadata": {"user": "42"}}
        await api.call("PUT", path, settings)
        served = []
        for number in range(20):
            message = {"id": f"m{number}", "role": "user", "content": f"Message {number} " * 5}
            await api.call("POST", f"{path}/messages", {"message": message})
            served.append((await api.get(f"{path}/context")).json)
        first = await api.call("POST", f"{path}/fork", {"seq": 12}, {"Idempotency-Key": "k"})
        assert first.status == 201
        again = await api.call("POST", f"{path}/fork", {"seq": 12}, {"Idempotency-Key": "k"})
        assert again.json == first.json
        fork = f"/v1/contexts/{first.json['id']}"
        assert first.headers["Location"] == fork
        assert (first.json["last_seq"], first.json["metadata"]) == (12, {"user": "42"})
        window = (await api.get(f"{fork}/context")).json
        assert window["messages"] == served[11]["messages"]

        # A message id of the shared history is known, a later one is not.
        for number, seq in ((3, 4), (15, 13)):
            message = {"id": f"m{number}", "role": "user", "content": f"Message {number} " * 5}
            response = await api.call("POST", f"{fork}/messages", {"message": message})
            assert response.json["seq"] == seq
        second = await api.call("POST", f"{fork}/fork", {"metadata": {}})
        assert (second.json["last_seq"], second.json["metadata"]) == (13, {})

        for body, status in (({"seq": 99}, 404), ({"id": "c1"}, 409), ({"seq": -1}, 400)):
            assert (await api.call("POST", f"{path}/fork", body)).status == status
        elsewhere = next(
            one for one in "abcdef" if shard_for(one, SHARDS) != shard_for("c1", SHARDS)
        )
        other = await api.call("POST", f"{path}/fork", {"id": elsewhere})
        assert other.status == 422
        possible = other.json["details"]["possible"]
        assert (await api.call("POST", f"{path}/fork", {"id": possible})).json["id"] == possible
        history = (await api.get(f"{path}/messages")).json["messages"]
        assert (await api.call("DELETE", f"{path}?purge=true")).status == 204

    async with node_api(tmp_path) as api:
        assert (await api.get(path)).status == 404
        for context_id in (first.json["id"], second.json["id"]):
            page = (await api.get(f"/v1/contexts/{context_id}/messages")).json
            assert page["messages"][:12] == history[:12]
            assert len(page["messages"]) == 13
        for version in range(1, 13):
            past = (await api.get(f"{fork}/context?at_version={version}")).json
            assert past["messages"] == served[version - 1]["messages"]


async def test_a_row_of_forks_has_an_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "FORKS_IN_A_ROW_MAX", 3)
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 1)
        newest = "c1"
        for _ in range(3):
            newest = (await api.call("POST", f"/v1/contexts/{newest}/fork")).json["id"]
            await appended(api, newest, 1)
        refused = await api.call("POST", f"/v1/contexts/{newest}/fork")
        assert (refused.status, refused.json["details"]) == (422, {"forks_max": 3})
        earlier = await api.call("POST", f"/v1/contexts/{newest}/fork", {"seq": 1})
        assert earlier.status == 201, "it shares rows with fewer contexts"
