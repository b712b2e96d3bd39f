"""Which requests a limit refuses, and that a refusal leaves nothing behind."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.service.accounts import gate
from context_node.service.accounts.sums import AccountSums
from context_node.state.api.errors import Unavailable
from support.api.account_calls import EVER, answered, begin, billed, limit, question, usage, used
from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served

ONE_ANSWER = {"account": "acme", "limits": [limit(answers=1)]}
FEW_TOKENS = {"account": "acme", "limits": [limit(tokens=100)]}


@pytest.mark.parametrize("shared", [False, True])
async def test_exactly_five_of_twenty_concurrent_questions_pass(
    tmp_path: Path, shared: bool
) -> None:
    limits, settings = [limit(answers=5, shared=shared)], {"token_budget": 4_000}
    async with served(tmp_path) as one:
        responses = await asyncio.gather(
            *[
                begin(
                    Talk(one, f"chat-{number}"),
                    f"guest-{number}" if shared else "ann",
                    message=question("q"),
                    limits=limits,
                    settings=settings,
                )
                for number in range(20)
            ]
        )

        assert sorted(response.status for response in responses) == [200] * 5 + [403] * 15
        assert len(await one.ids()) == 5
        assert await used(one, "account") == {"": (5, 0)}


async def test_a_refusal_says_what_is_used_and_spares_other_senders(tmp_path: Path) -> None:
    limits = [limit(cost=0.5, shared=True), limit(answers=1)]
    terms = {"account": "acme", "limits": limits, "prices": {"m": {"input": 1_000, "output": 0}}}
    async with served(tmp_path) as one:
        talk = Talk(one)
        await answered(talk, "a", **terms)
        await talk.invite("bob")
        before = await talk.call("GET", "")

        refused = await begin(talk, message=question("b"), settings={"token_budget": 999}, **terms)

        assert (refused.status, refused.json["error"]) == (403, "limit_reached")
        assert refused.json["message"] == "You have reached your limit of 1 answer."
        assert refused.json["details"]["limits"] == [
            {"cost": 0.5, "since": EVER, "shared": True, "used": 0.1, "left": 0.4},
            {"answers": 1, "since": EVER, "shared": False, "used": 1, "left": 0},
        ]
        assert (await usage(one, user="ann", **terms))["limits"] == refused.json["details"][
            "limits"
        ]
        assert await talk.call("GET", "") == before
        await answered(talk, "c", billed(400), user="bob", **terms)
        refused = await begin(Talk(one, "new"), "cat", message=question("d"), **terms)
        assert refused.json["message"] == "Your account has reached its spending limit."


async def test_a_refused_request_stops_no_running_answer(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", **ONE_ANSWER)
        bodies: list[dict[str, Any]] = [
            {"message": question("b"), "if_busy": "stop"},
            {"message": question("b"), "replaces": "a"},
            {"question": "a", "regenerate": "r"},
        ]
        for body in bodies:
            assert (await begin(talk, **body, **ONE_ANSWER)).status == 403

        assert (await talk.write("a", [billed()]))["state"] == "completed"


async def test_a_repeat_and_a_waiting_question_pass_a_used_up_limit(tmp_path: Path) -> None:
    terms = {"account": "acme", "limits": [limit(answers=2), limit(tokens=100)]}
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", **terms)
        await talk.ask("b", **terms)
        assert (await talk.ask("a", **terms))["token"] == "a"
        await talk.write("a", [billed()])

        assert (await talk.ask("a", token="other", **terms))["answer"] == "Yes."
        assert (await talk.ask("b", **terms))["token"] == "b"
        assert await used(one, "user") == {"ann": (2, 110)}


async def test_a_retry_needs_tokens_but_no_further_answer(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", **ONE_ANSWER)
        await talk.write("a", [billed()], ending="failed")

        assert (await begin(talk, question="a", **FEW_TOKENS)).status == 403
        assert "token" in (await begin(talk, question="a", **ONE_ANSWER)).json
        assert await used(one, "user") == {"ann": (1, 110)}


async def test_a_question_that_was_appended_first_counts_when_it_is_answered(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        talk = Talk(one)
        await one.chat("chat", metadata={"user": "ann"})
        await talk.append(question("a"))
        await answered(talk, "a", message=question("a"), **ONE_ANSWER)
        await talk.append(question("b"))

        assert (await begin(talk, question="b", **ONE_ANSWER)).status == 403
        assert await used(one, "user") == {"ann": (1, 110)}


async def test_an_approval_is_never_refused_and_its_tokens_count(tmp_path: Path) -> None:
    terms = {"account": "acme", "limits": [limit(answers=1), limit(tokens=100)]}
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", **terms)
        await talk.write(
            "a", [MODEL.calls("", ["x"])[0] | {"usage": billed()["usage"]}], pause=["x"]
        )

        await begin(talk, decisions=[{"call_id": "x", "approved": True}], token="t", **terms)
        await talk.write("t", [*MODEL.results({"x": "Done."}), billed()])

        assert await used(one, "user") == {"ann": (1, 220)}


@pytest.mark.parametrize(
    ("waiting", "posted", "status"),
    [
        ({"state": "input-available"}, {"state": "output-available", "output": 1}, 403),
        (
            {"state": "approval-requested", "approval": {"id": "p"}},
            {"state": "approval-responded", "approval": {"id": "p", "approved": True}},
            200,
        ),
    ],
)
async def test_a_page_needs_tokens_to_go_on_unless_it_approves(
    tmp_path: Path, waiting: dict[str, Any], posted: dict[str, Any], status: int
) -> None:
    def answer(state: dict[str, Any]) -> dict[str, Any]:
        call = {"type": "tool-look", "toolCallId": "x", "input": {}, **state}
        return {"id": "answer", "role": "assistant", "parts": [{"type": "step-start"}, call]}

    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", answer=answer({}) | {"parts": [{"type": "step-start"}]}, **FEW_TOKENS)
        await talk.write("a", [answer(waiting) | {"usage": billed()["usage"]}], pause=True)

        response = await begin(talk, request={"message": answer(posted)}, **FEW_TOKENS)

        assert (response.status, "token" in response.json) == (status, status == 200)
        assert await used(one, "user") == {"ann": (1, 110)}


async def test_a_takeover_is_never_refused_and_bills_the_sender(tmp_path: Path) -> None:
    recovery = {"app": "app"}
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("a", recovery=recovery, **ONE_ANSWER)
        await talk.write("a", hand_over=True)
        await one.ask("POST", "/takeovers", recovery)

        body = {"question": "a", "takeover": True, "recovery": recovery, "token": "t"}
        await talk.call("POST", "/turns", **body, **ONE_ANSWER)
        await talk.write("t", [billed()])

        assert await used(one, "user") == {"ann": (1, 110)}


async def test_a_question_that_fails_to_be_stored_uses_no_answer(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        talk = Talk(one)
        await one.chat("chat", metadata={"user": "ann"})

        failed = await begin(talk, message=question("a"), parent=7, **ONE_ANSWER)

        assert failed.status == 404
        assert "token" in await talk.ask("a", **ONE_ANSWER)
        assert one.node.service.limit_gate.unchecked == 0


async def test_without_one_shard_the_others_decide_and_the_node_counts_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "WAIT_S", 0.05)
    async with served(tmp_path) as one:
        talk, shard_used = Talk(one), AccountSums.shard_used
        own = one.node.service.account_sums.shards.replica_for("chat").shard

        async def without_others(sums: AccountSums, shard: int, *rest: Any) -> Any:
            if shard != own:
                raise Unavailable("The shard has no leader.")
            return await shard_used(sums, shard, *rest)

        monkeypatch.setattr(AccountSums, "shard_used", without_others)
        await answered(talk, "a", **ONE_ANSWER)

        assert (await begin(talk, message=question("b"), **ONE_ANSWER)).status == 403
        assert one.node.service.limit_gate.unchecked == 2


@pytest.mark.slow
async def test_a_forks_first_retry_of_a_copied_answer_counts(tmp_path: Path) -> None:
    terms: dict[str, Any] = {"account": "acme", "limits": [limit(answers=2)]}
    async with served(tmp_path) as one:
        talk = Talk(one)
        await talk.ask("q", **terms)
        await talk.write("q", MODEL.answer("Half"), ending="failed")
        first, second = [Talk(one, (await talk.call("POST", "/fork"))["id"]) for _ in range(2)]

        for token in "retry", "again":
            begun = await first.ask("q", token=token, retry=True, **terms)
            assert begun["token"] == token
            await first.write(token, ending="failed")
        refused = await begin(second, question="q", retry=True, **terms)

        assert refused.status == 403
        assert (await usage(one))["total"]["answers"] == 2
