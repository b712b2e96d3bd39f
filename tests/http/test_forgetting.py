"""What was erased, forgotten or corrected does not reach the user's next chat (H8)."""

import asyncio
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from context_node.cli.backup import creation
from context_node.cli.commands import main
from context_node.service import profiles
from support.api.user_chats import Chats, served

SCOPE, RECALL = {"when": "asked", "scope": "user"}, {"when": "always", "scope": "user"}
ANA = "metadata.user=ana"


async def remember(chats: Chats, name: str, text: str, *replaces: int) -> Any:
    """As the model of this chat does it, or without a name the app."""
    who = f"context={name}" if name else ANA
    return await chats.api.call("POST", f"/v1/profile?{who}", {"text": text, "replaces": replaces})


async def forget(chats: Chats, name: str, id: int) -> None:
    who = f"context={name}" if name else ANA
    assert (await chats.api.call("DELETE", f"/v1/profile/{id}?{who}")).status == 204


async def next_chat(chats: Chats, question: str, name: str = "next") -> str:
    """All that a new chat gets: its profile, its quotes, and what its model's tools can read."""
    await chats.open(name, question, recall=RECALL)
    got = [(await chats.window(name)).removesuffix(question)]
    hits = (await chats.call("GET", f"{name}/search?scope=true&limit=100&q={quote(question)}"))[
        "results"
    ]
    got += [each["snippet"] for each in hits if each["context_id"] != name]
    for other in (await chats.api.get(f"/v1/contexts?{ANA}&limit=100")).json["contexts"]:
        if other["id"] != name:
            page = await chats.call("GET", f"{name}/messages?other_context={other['id']}")
            got += [str(each["parts"]) for each in page["messages"]]
    await chats.call("DELETE", f"{name}?purge=true")
    return "\n".join(got)


async def tell_lithium(chats: Chats) -> None:
    await chats.open("told", "I take lithium.", recall=SCOPE)
    await remember(chats, "told", "Takes lithium.")
    await chats.say("told", "I have noted the lithium.", "assistant")
    await chats.say("told", "My cat is called Tom.")


@pytest.mark.slow
async def test_h8_an_entry_is_erased_with_the_chat_of_one_that_it_replaced(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        await chats.open("one", "I have diabetes.", recall=SCOPE)
        await remember(chats, "one", "Has diabetes.")
        await chats.open("two", "I am vegan now.", recall=SCOPE)
        await remember(chats, "two", "Has diabetes and is vegan.", 1)
        assert "diabetes" in await next_chat(chats, "What may I eat?")

        await chats.call("DELETE", "one?purge=true")

        assert "diabetes" not in await next_chat(chats, "What may I eat?")


@pytest.mark.slow
async def test_h8_an_entry_is_erased_with_any_earlier_message_of_its_chat(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        await chats.open("one", "Ich bin zuckerkrank.", *["Go on."] * 8, recall=SCOPE)
        await remember(chats, "one", "Has diabetes.")
        await chats.say("one", "This came later.")
        await chats.call("DELETE", "one/messages/10")
        assert "diabetes" in await next_chat(chats, "What may I eat?")

        await chats.call("DELETE", "one/messages/1")

        assert "diabetes" not in await next_chat(chats, "What may I eat?")


@pytest.mark.slow
async def test_h8_an_entry_keeps_its_first_source_through_many_merges(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        await chats.open("first", "I have diabetes.", recall=SCOPE)
        entry = (await remember(chats, "first", "Has diabetes.")).json
        for number in range(40):
            await chats.open(name := f"chat-{number}", f"I own {number} books.", recall=SCOPE)
            other = (await remember(chats, name, f"Owns {number} books.")).json
            merged = f"Has diabetes and {number} books."
            entry = (await remember(chats, name, merged, entry["id"], other["id"])).json

        await chats.call("DELETE", "first?purge=true")

        assert len(entry["sources"]) == 41
        assert "diabetes" not in await next_chat(chats, "What may I eat?")


async def test_too_many_sources_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profiles, "SOURCES_MAX", 1)
    async with served(tmp_path) as chats:
        await tell_lithium(chats)
        await chats.open("other", "I take more of it.", recall=SCOPE)

        refused = await remember(chats, "other", "Takes more lithium.", 1)

        assert refused.status == 422 and b"Forget an entry" in refused.body
        assert "1: Takes lithium." in await next_chat(chats, "Hello")


async def test_h8_an_earlier_source_in_data_of_0_1_erases_its_entry(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        name = (await chats.api.get(f"/v1/profile?{ANA}")).json["context_id"]
        old = {"made_from": [], "earlier_sources": [{"context_id": "one", "seq": 1}]}
        for each, text, recall in ("one", "I am ill.", SCOPE), (name, "Has diabetes.", None):
            await chats.open(each, recall=recall)
            await chats.say(each, text, inserted_at="2023-05-08T10:00:00Z", metadata=old)
        assert "diabetes" in await next_chat(chats, "What may I eat?")

        await chats.call("DELETE", "one?purge=true")

        assert "diabetes" not in await next_chat(chats, "What may I eat?")


async def test_h8_a_fact_is_refused_if_its_turn_has_had_an_erasure(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        await chats.open("one", "I have diabetes.", "Remember that.", recall=SCOPE)
        await chats.call("DELETE", "one/messages/1")  # The model has read it, and is still writing.

        assert b"has been erased" in (await remember(chats, "one", "Has diabetes.")).body

        await chats.say("one", "I am vegan.")
        assert (await remember(chats, "one", "Is vegan.")).status == 200
        got = await next_chat(chats, "What may I eat?")
        assert "Is vegan." in got and "diabetes" not in got


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["next", "regenerated", "late", "with the request"])
async def test_h8_neither_the_request_to_forget_nor_its_answer_is_quoted(
    tmp_path: Path, answer: str
) -> None:
    request, reply = "Please forget that I take lithium.", "I have forgotten the lithium."
    async with served(tmp_path) as chats:
        await tell_lithium(chats)
        await chats.open("asking", recall=SCOPE)
        await chats.say("asking", "Be brief.", "system")
        if answer == "with the request":
            await forget(chats, "asking", 1)
        asked = await chats.say("asking", request)
        await chats.open("open", "Do I take lithium?", recall=RECALL)
        if answer != "with the request":
            assert request in await chats.window("open")
            await forget(chats, "asking", 1)
        assert request not in await chats.window("open")
        await chats.call("DELETE", "open?purge=true")

        version = (await chats.call("GET", "asking"))["version"]
        if answer == "late":
            await chats.say("asking", "Are you there?")
        await chats.say("asking", reply, "assistant", window_version=version)
        if answer == "regenerated":
            await chats.say("asking", "Thanks.")
            await chats.call("PUT", "asking/branch", {"head": asked["seq"]})
            await chats.say("asking", reply, "assistant")
        await chats.say("asking", "My dog is called Rex.")

        got = await next_chat(chats, "Do I take lithium, and what are my pets called?")
        assert "lithium" not in got and "Tom" in got and "Rex" in got
        own = await chats.call("GET", "asking/search?scope=true&q=lithium")
        assert len(own["results"]) == 2 and request in await chats.window("asking")


@pytest.mark.slow
@pytest.mark.parametrize("corrector", ["two", ""], ids=["model", "app"])
async def test_h8_the_old_message_of_a_corrected_fact_is_not_quoted(
    tmp_path: Path, corrector: str
) -> None:
    async with served(tmp_path) as chats:
        await chats.open("one", "I live in Leeds.", *["Go on."] * 5, recall=SCOPE)
        await remember(chats, "one", "Lives in Leeds.")
        if corrector:
            await chats.open("two", "I no longer live in Leeds, but in Oslo.", recall=SCOPE)
        assert "I live in Leeds." in await next_chat(chats, "Where do I live?")

        await remember(chats, corrector, "Lives in Oslo.", 1)
        await chats.say(corrector or "one", "So you do not live in Leeds.", "assistant")

        got = await next_chat(chats, "Where do I live?")
        assert "Lives in Oslo." in got and "Leeds" not in got


async def test_a_fact_that_is_only_repeated_withholds_nothing(tmp_path: Path) -> None:
    async with served(tmp_path) as chats:
        await tell_lithium(chats)
        await chats.open("again", "As I said.", recall=SCOPE)

        entry = (await remember(chats, "again", "Takes lithium.", 1)).json

        assert len(entry["sources"]) == 2
        assert "I take lithium." in await next_chat(chats, "What do I take?")


@pytest.mark.slow
async def test_h8_no_fork_passes_on_a_forgotten_fact(tmp_path: Path) -> None:
    async def fork(source: str, name: str, **more: Any) -> None:
        await chats.call("POST", f"{source}/fork", {"id": name, **more})

    async with served(tmp_path) as chats:
        await chats.open("root", "I take lithium.", recall=SCOPE)
        await fork("root", "told")
        await remember(chats, "told", "Takes lithium.")
        await fork("told", "child")
        await fork("child", "grandchild")
        await fork("root", "deleted")
        await fork("root", "of-ben", metadata={"user": "ben"})
        await chats.call("DELETE", "deleted")
        await chats.say("grandchild", "I have noted the lithium.", "assistant")
        await chats.say("grandchild", "My cat is called Tom.")

        await forget(chats, "", 1)
        await fork("told", "later")
        await chats.open("deleted")

        got = await next_chat(chats, "Do I take lithium, and what is my cat called?")
        assert "lithium" not in got and "Tom" in got
        await chats.open("ben", "What do I take?", recall=RECALL, user="ben")
        assert "I take lithium." in await chats.window("ben")


async def command(chats: Chats, *words: object) -> None:
    given = [*map(str, words), "--url", chats.api.server.url]
    result = await asyncio.to_thread(CliRunner().invoke, main, given)
    assert result.exit_code == 0, (result.output, result.exception)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["later backup", "earlier backup", "export"])
async def test_h8_a_copy_of_the_store_brings_back_no_forgotten_fact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr(creation, "NICENESS", 0)
    copy = tmp_path / "copy"
    async with served(tmp_path / "old") as old, served(tmp_path / "new") as new:
        await tell_lithium(old)
        if way != "export":
            await command(old, "backup", "create", copy)
        await forget(old, "", 1)

        if way == "export":
            await command(old, "export", copy, "--where", "user=ana")
            await command(new, "import", copy)
        else:
            await command(old, "backup", "create" if way == "later backup" else "erasures", copy)
            await command(new, "backup", "restore", copy)

        got = await next_chat(new, "Do I take lithium, and what is my cat called?")
        assert "lithium" not in got and "Tom" in got
