"""Members have a record of their own, with its own limits, and can always be taken away."""

from pathlib import Path

import pytest

from context_node.state.shard import members
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import Move
from support.nodes.in_process import Served, served

LIMIT_BYTES = 16_384
CROWD = [f"user-{number:04}@example.com" for number in range(1_000)]


def filled(**fields: object) -> dict[str, object]:
    """Return metadata that has exactly as many bytes as it may."""
    used = len(str({**fields, "pad": ""}).replace(" ", ""))
    return {**fields, "pad": "x" * (LIMIT_BYTES - used)}


async def status(one: Served, method: str, path: str, body: object = None) -> int:
    return (await one.api.call(method, f"/v1/contexts/{path}", body)).status


async def listed(one: Served, query: str) -> list[str]:
    return [view["id"] for view in (await one.ask("GET", f"/contexts?{query}"))["contexts"]]


async def test_members_and_former_members_are_kept(move: Move) -> None:
    async def arrange(old: Served) -> None:
        for id, count in ("small", 2), ("large", 100):
            chat = Talk(old, id)
            await chat.talk("Hello", "Hi.")
            await chat.call("PUT", "/members", add=CROWD[:count])
            await chat.talk("Swordfish", "Noted.", user=CROWD[0])
            await chat.call("PUT", "/members", remove=CROWD[:1])

    async with move(arrange) as one:
        view = await one.ask("GET", "/contexts/large")
        assert view["members"] == CROWD[1:100]
        assert view["metadata"][f"~member:{CROWD[0]}"] is False
        assert await listed(one, f"user={CROWD[0]}") == []
        assert await listed(one, f"user={CROWD[1]}") == await listed(one, "user=ann")
        assert await listed(one, f"metadata.~member:{CROWD[1]}=true") == ["large", "small"]
        # The next change moves the members of an older chat to their record.
        await one.ask("PATCH", "/contexts/large/metadata", {"metadata": filled(user="ann")})
        assert (await one.ask("GET", "/contexts/large"))["members"] == CROWD[1:100]
        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": CROWD[0]}})
        assert receipt["shared"] == ["large", "small"]
        assert not await Talk(one, "large").seqs_with("Swordfish")


@pytest.mark.slow
async def test_a_thousand_members_fit_beside_full_metadata_and_can_be_erased(move: Move) -> None:
    async def arrange(old: Served) -> None:
        await old.chat("chat", "Hello", metadata=filled(user="ann"))

    async with move(arrange) as one:
        chat = Talk(one)
        await chat.call("PUT", "/members", add=CROWD)
        await chat.talk("Swordfish", "Noted.", user=CROWD[-1])
        assert await one.fork("chat", id="fork")
        receipt = await one.ask("POST", "/erasures", {"metadata": {"user": CROWD[-1]}})
        assert receipt["complete"] and receipt["shared"] == ["chat", "fork"]
        assert CROWD[-1] not in str(await one.ask("GET", "/contexts"))
        assert await status(one, "PATCH", "chat/metadata", {"metadata": {"more": 1}}) == 413
        assert await status(one, "PATCH", "chat/metadata", {"metadata": {"user": "eve"}}) == 200


async def test_only_present_members_count_and_a_refusal_adds_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "MEMBERS_MAX", 2)
    async with served(tmp_path) as one:
        await one.chat("chat", metadata={"user": "ann"})
        for pair in CROWD[:2], CROWD[2:4]:
            await Talk(one).call("PUT", "/members", add=pair, remove=CROWD[:2])
        assert await status(one, "PUT", "chat/members", {"add": ["bob"]}) == 413
        monkeypatch.setattr(members, "RECORD_BYTES_MAX", 10)
        view = await Talk(one).call("PUT", "/members", remove=CROWD[2:3])
        assert view["members"] == CROWD[3:4]
        assert await status(one, "PUT", "chat/members", {"add": ["bob"]}) == 413


async def test_metadata_that_was_read_earlier_brings_no_member_back(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.talk("Hello", "Hi.")
        await chat.call("PUT", "/members", add=["bob", "cleo"])
        await chat.talk("Swordfish", "Noted.", user="cleo")
        read = {"metadata": (await chat.call("GET", ""))["metadata"] | {"topic": "fish"}}
        assert await status(one, "PATCH", "chat/metadata", read) == 200
        await chat.call("PUT", "/members", remove=["bob"])
        assert await status(one, "PATCH", "chat/metadata", read) == 422
        assert (await chat.call("PUT", "", **read))["members"] == ["cleo"]

        # Nor does any write of metadata hide a member's messages from an erasure.
        await chat.call("PATCH", "/metadata", metadata={"~member:cleo": None})
        assert await status(one, "GET", "chat?user=cleo") == 404
        assert await status(one, "PATCH", "chat/messages/3/metadata", _sent_by(None)) == 422
        assert (
            await status(one, "PATCH", "chat/messages/3/metadata", _sent_by({"name": "C"})) == 200
        )
        await one.ask("POST", "/erasures", {"metadata": {"user": "cleo"}})
        assert not await chat.seqs_with("Swordfish")


def _sent_by(value: object) -> object:
    return {"metadata": {"sent_by": value}}


async def test_an_answer_with_full_metadata_can_be_withdrawn(move: Move) -> None:
    async def arrange(old: Served) -> None:
        await old.chat("chat", "Hello", metadata={"user": "ann"})
        await Talk(old).append({"role": "assistant", "content": "Unsafe.", "metadata": filled()})

    async with move(arrange) as one:
        chat = Talk(one)
        await chat.call("POST", "/withdraw", message=2, reason="\N{SPIDER}" * 2_000)
        assert "Unsafe" not in await chat.window() + str(await chat.page())
        path = "chat/messages/2/metadata"
        assert await status(one, "PATCH", path, {"metadata": {"pad": "y" * 16_000}}) == 200
        assert await status(one, "PATCH", path, {"metadata": {"more": "y" * 1_000}}) == 413


async def test_full_metadata_is_imported_with_the_stores_own_fields(move: Move) -> None:
    async def arrange(old: Served) -> None:
        await old.chat("chat", metadata={"user": "ann"})
        chat = Talk(old)
        await chat.call("PUT", "/members", add=CROWD[:300])
        begun = await chat.ask("Hello")
        answer = {"role": "assistant", "content": "Hi.", "metadata": filled()}
        await chat.write(begun["token"], [answer])

    async with move(arrange) as one:
        assert (await Talk(one).stored())[1]["metadata"]["ending"] == "completed"
        assert (await one.ask("GET", "/contexts/chat"))["members"] == CROWD[:300]


async def test_a_member_may_leave_but_changes_nobody_else(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.talk("Hello", "Hi.")
        await chat.call("PUT", "/members", add=["bob", 7])
        for body in (
            {"remove": [7]},
            {"remove": ["bob", 7]},
            {"add": ["eve"], "remove": ["bob"]},
            {},
        ):
            assert await status(one, "PUT", "chat/members?user=bob", body) == 409
        assert await status(one, "PUT", "chat/members?user=eve", {"remove": ["eve"]}) == 404
        assert await status(one, "PUT", "chat/members?user=7", {"remove": [7]}) == 200
        assert await status(one, "GET", "chat?user=7") == 404
        assert (await chat.call("GET", ""))["members"] == ["bob"]


@pytest.mark.parametrize("bobs_turn", ["waiting", "running"])
async def test_a_removed_members_question_holds_nobody_up(tmp_path: Path, bobs_turn: str) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.talk("Hello", "Hi.")
        await chat.call("PUT", "/members", add=["bob", "cleo"])
        if bobs_turn == "waiting":
            await chat.ask("First")
        assert (await chat.ask("Bobs", "bob"))["state"] == bobs_turn
        assert (await chat.ask("Cleos", "cleo"))["state"] == "waiting"
        await chat.call("PUT", "/members", remove=["bob"])
        if bobs_turn == "waiting":
            await chat.write("First", MODEL.answer("Done."))
        assert (await chat.ask("Cleos", "cleo")).get("token") == "Cleos"


async def test_a_search_finds_the_chats_that_a_user_has_joined(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for id, owner, joined in (
            ("own", "bob", []),
            ("small", "ann", ["bob"]),
            ("large", "ann", ["bob", *CROWD[:40]]),
            ("left", "ann", ["bob"]),
            ("other", "ann", ["cleo"]),
        ):
            await one.chat(id, "Trains to Zürich", metadata={"user": owner})
            await Talk(one, id).call("PUT", "/members", add=joined)
        await Talk(one, "left").call("PUT", "/members", remove=["bob"])
        for _ in "in memory", "in the database":
            found = await one.ask("GET", "/search?q=trains&user=bob")
            assert {hit["context_id"] for hit in found["results"]} == {"own", "small", "large"}
            await one.node.flush_all()
