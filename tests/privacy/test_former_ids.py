"""H8: an erasure or an export of an account includes what keeps the id of a merged guest."""

from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest

from context_node.cli.backup import creation
from context_node.service.privacy import member_erasures
from context_node.service.privacy.former_ids import Merge
from support.api.account_calls import used
from support.api.fork_calls import SECRET, holders
from support.api.turn_calls import Talk
from support.backups.moves import Move, command
from support.nodes.in_process import Served, served


async def merge(one: Served, user: str = "guest", into: str = "ann", **more: Any) -> None:
    await one.ask("POST", "/user-merges", {"user": user, "into": into, **more})


async def erase(one: Served, user: str = "ann", **body: Any) -> Any:
    return await one.ask("POST", "/erasures", {"metadata": {"user": user}} | body)


async def payers(one: Served) -> set[str]:
    return set(await used(one, "user"))


async def facts(one: Served, user: str) -> int:
    return len((await one.ask("GET", f"/profile?metadata.user={user}"))["entries"])


async def join(one: Served, id: str = "team", user: str = "guest") -> None:
    """A guest tells a secret in Bob's chat, at an account's cost."""
    await (talk := Talk(one, id)).talk("Hello there.", "Hi.", user="bob")
    await talk.invite(user)
    await talk.talk(SECRET, "Noted.", user=user, account="acme")


async def test_an_erasure_follows_a_chain_of_merges(
    move: Move, request: pytest.FixtureRequest
) -> None:
    async def arrange(one: Served) -> None:
        await join(one)
        await join(one, "other", "stranger")
        await merge(one, "guest", "trial")
        await merge(one, "trial", "ann")

    if "[upgrade]" in request.node.name:
        pytest.skip("Release 0.6 has no merges.")
    async with move(arrange) as one:
        assert (await erase(one, dry_run=True))["shared"] == ["team"]

        receipt = await erase(one)

        assert receipt["complete"] and receipt["shared"] == ["team"]
        assert await holders(one) == {"other"} and await payers(one) <= {"stranger"}
        assert await one.ids() == {"team", "other"}


async def test_a_restore_repeats_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(creation, "NICENESS", 0)
    async with served(tmp_path / "old") as old, served(tmp_path / "new", old.clock) as new:
        await join(old)
        await merge(old)
        await command(old, "backup", "create", tmp_path / "backups")
        await erase(old)
        await command(old, "backup", "erasures", tmp_path / "backups")

        await command(new, "backup", "restore", tmp_path / "backups")

        assert (await holders(new), await payers(new), await new.ids()) == (set(), set(), {"team"})


async def test_an_export_has_the_guests_exchanges_and_usage(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await join(one)
        await merge(one)

        response = await one.api.get("/v1/export?metadata.user=ann")

        lines = [*map(msgspec.json.decode, response.body.splitlines())]
        assert {line["metadata"]["user"] for line in lines} == {"ann"}
        assert SECRET in str(lines) and lines[-1]["account_usage"][0]["answers"] == 1


async def test_the_record_stays_until_nothing_has_the_guests_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_erasures, "PAGE_CHATS", 1)
    async with served(tmp_path) as one:
        for id in "a-1", "a-2", "b-1":
            await join(one, id)
        await merge(one)
        await merge(one, "ann", "guest")  # A circle.
        await merge(one)

        async def erase_all(**body: Any) -> None:
            while cursor := (await erase(one, **body))["next_cursor"]:
                body["cursor"] = cursor

        await erase_all(prefix="a-")
        assert (await holders(one), await payers(one)) == ({"b-1"}, {"guest"})
        await erase_all(keep_usage=True)
        assert (await holders(one), await payers(one)) == (set(), {"guest"})
        await erase_all()
        assert (await payers(one), await one.ids()) == (set(), {"a-1", "a-2", "b-1"})


async def test_a_merge_reaches_no_further_than_its_prefix(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        for id in "a-1", "b-1":
            await join(one, id)
        await merge(one, prefix="a-")

        await erase(one)

        assert (await holders(one), await payers(one)) == ({"b-1"}, {"guest"})


async def test_an_erasure_of_the_guest_takes_the_record(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await join(one)
        await merge(one)

        await erase(one, "guest")

        assert await one.ids() == {"team"}


async def test_a_users_chat_cannot_pass_for_a_record(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await join(one)
        claim = {"merged_user": "guest", "merged_into": "ann"}
        await one.chat(Merge("", "guest", "ann").record_id, metadata=claim | {"user": "eve"})
        await one.chat("claim", metadata=claim)

        await erase(one)

        assert await holders(one) == {"team"}


@pytest.mark.parametrize("fields", [{}, {"org": "acme"}])
async def test_the_facts_that_did_not_fit_go_with_the_account(tmp_path: Path, fields: Any) -> None:
    async with served(tmp_path) as one:
        await one.chat("chat", metadata={"user": "ann", "org": "acme"})
        for letter in "abcdefgh":
            await one.ask("POST", "/profile?metadata.user=ann", {"text": f"{letter} " * 247 + "x"})
        for user in "guest", "stranger":
            await one.ask("POST", f"/profile?metadata.user={user}", {"text": f"{user} " * 40})
        await merge(one)
        assert await facts(one, "guest") == 1

        query = urlencode({f"metadata.{name}": value for name, value in fields.items()})
        export = await one.api.get(f"/v1/export?metadata.user=ann&{query}")
        receipt = await erase(one, metadata={"user": "ann"} | fields)

        assert export.body.count(b"guest " * 39) == 1 and b"stranger" not in export.body
        assert receipt["complete"]
        assert (await facts(one, "guest"), await facts(one, "stranger")) == (0, 1)
        assert len(await one.ids()) == 1
