"""What was made from a withdrawn answer does not bring it back to the model."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served

SUMMARY = [{"role": "user", "content": "It was Rude."}]


@asynccontextmanager
async def two_turns(folder: Path) -> AsyncIterator[Talk]:
    async with served(folder) as one:
        chat = Talk(one)
        await chat.talk("First", "Rude.")
        await chat.talk("Second", "Fine.")
        yield chat


async def test_a_late_summary_is_discarded_but_one_that_was_read_later_is_stored(
    tmp_path: Path,
) -> None:
    async with two_turns(tmp_path) as chat:
        await chat.withdraw(2)

        late = await chat.call("POST", "/compact", replacement=SUMMARY, covers=[1, 4])

        assert (late["discarded"], "Rude" in await chat.window()) == (True, False)
        await chat.talk("Third", "Fine.")
        assert "discarded" not in await chat.call(
            "POST", "/compact", replacement=SUMMARY, covers=[1, 7]
        )


async def test_a_providers_late_summary_is_not_stored(tmp_path: Path) -> None:
    async with two_turns(tmp_path) as chat:
        asked = await chat.call("POST", "/messages", message={"role": "user", "content": "Third"})
        await chat.withdraw(2)
        blocks = [{"type": "compaction", "content": "Rude."}, {"type": "text", "text": "Done."}]

        answer = {"role": "assistant", "content": blocks}
        path = "/messages?format=anthropic"
        await chat.call("POST", path, message=answer, window_version=asked["version"])

        window = str(await chat.call("GET", "/context?format=anthropic"))
        assert ("Rude" in window, "Done." in window) == (False, True)


async def test_the_result_of_a_history_tool_that_quotes_it_is_erased(tmp_path: Path) -> None:
    async with two_turns(tmp_path) as chat:
        await chat.ask("Third")
        await chat.use_tool("Third", "[history: #2 assistant, characters 1-5]\nRude.")
        await chat.write("Third", MODEL.answer("Done."))

        await chat.withdraw(2)

        assert await chat.seqs_with("Rude") == [2]


async def test_a_rejected_question_takes_all_variants_of_its_answer(tmp_path: Path) -> None:
    async with two_turns(tmp_path) as chat:
        await chat.talk("Second", "Also fine.", token="again", regenerate="again")

        assert await chat.withdraw("Second") == [3, 4, 5]
