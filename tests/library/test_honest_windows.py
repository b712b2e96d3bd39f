"""The default window may leave things out, but it never misleads (W15 to W19).

Each case runs through the library and the store. It also runs through the gateway, if Chat
Completions can express it.
"""

import json
from collections.abc import Callable, Iterator
from itertools import chain, pairwise
from string import ascii_lowercase
from typing import Any
from uuid import uuid4

import pytest

from context_windows import fit
from contextstore import Store
from library.test_default_window import MODEL, assistant, excerpts, lines, step, talk, text_of, work
from support.contexts.ordinary_chats import REFUSAL
from support.gateway.gateways import running_gateway, user
from support.gateway.model_server import Json, running_model
from support.nodes.processes import RunningNode

BUDGET, CLAUDE = 3_000, "claude-opus-5"
Window = Callable[..., list[Json]]


def labelled(said: Json) -> Json:
    return said | {"content": f"<said_by user ({said['name']})>\n{said['content']}\n</said_by>"}


@pytest.fixture(scope="module")
def through_gateway(node: RunningNode) -> Iterator[Window]:
    limit = "--context-tokens", str(BUDGET * 4 // 3)
    with (
        running_model() as model,
        running_gateway(node.url, model.url, *limit) as gateway,
    ):
        model.bills = False

        def sent(history: list[Json]) -> Any:
            gateway.chat(history, model=MODEL).raise_for_status()
            return model.requests[-1]["messages"]

        yield sent


@pytest.fixture
def window(through_gateway: Window, store: Store) -> Window:
    def of(history: list[Json], format: Any = None, model: str = MODEL) -> Any:
        chat = store.context(uuid4().hex, model=model, budget=BUDGET)
        for message in history:
            chat.append(message)
        fitted = fit(history, model=model, budget=BUDGET, format=format or "openai")
        assert fitted.messages == chat.window(format or "openai").messages
        assert format or fitted.messages == through_gateway(history)
        assert fitted.used_tokens <= BUDGET
        return fitted.messages

    return of


def prose(name: str, tokens: int) -> str:
    return f"{name} begins. " + "And so on. " * (tokens // 4) + f"{name} ends."


@pytest.mark.slow
def test_w15_the_newest_draft_is_whole(window: Window):
    history = [user("Write a speech.")]
    for at in range(6):
        history += [assistant(prose(f"Draft {at}", 1_725)), user(f"Change {at}, please.")]
        assert window(history)[-3:] == history[-3:]


@pytest.mark.slow
@pytest.mark.parametrize("greeting", [0, 10])
def test_w15_two_pasted_documents_stay(window: Window, greeting: int):
    first, second = user(prose("The lease", 470)), user(prose("The offer", 505))
    history = [
        *talk(greeting),
        first,
        assistant("Read."),
        second,
        assistant("Read too."),
        *talk(30),
    ]
    sent = window([*history, user("Compare them.")])
    assert first in sent and second in sent


@pytest.mark.slow
def test_w15_the_opening_outlasts_small_talk(window: Window):
    opening = [user(prose("The game", 150)), assistant(prose("My role", 100))]
    small_talk = [
        each for at in range(40) for each in (user(f"Yep {at}!"), assistant(prose("A", 90)))
    ]
    assert window([*opening, *small_talk, user("Yep!")])[:2] == opening


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The question")
@pytest.mark.parametrize("tokens", [2_700, 2_920, 2_970, 3_100, 9_000])
def test_w15_rules_outlast_a_paste_that_fills_the_budget(window: Window, tokens: int):
    rules = [
        user("Always answer in French."),
        assistant("Oui."),
        user("Never use tables."),
        assistant("Bon."),
    ]
    paste = user(prose("The log", tokens))
    history = [*rules, *talk(25), paste]
    # The gateway gives a long question some of the room for the answer.
    assert (window(history, format="openai")[-1] == paste) == (tokens <= 2_920)
    later = text_of(window([*history, assistant("Seen."), *talk(2), user("And now?")]))
    assert "Always answer in French." in later and "Never use tables." in later


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["field", "tags"])
def test_the_reasoning_of_finished_turns_leaves_before_any_words(window: Window, kind: str):
    history = []
    for at in range(8):
        thoughts, words = prose("Thinking", 1_000), f"It is {at}."
        answer = assistant(words) | {"reasoning_content": thoughts}
        tagged = assistant(f"<think>{thoughts}</think>{words}")
        history += [user(f"What is number {at}?"), answer if kind == "field" else tagged]
    sent = window([*history, user("And now?")])
    assert len(sent) == 17 and "left out" not in text_of(sent)
    assert all(sent[2 * at + 1]["content"].endswith(f"It is {at}.") for at in range(8))


@pytest.mark.sampled
@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model", "openai-responses"])
def test_w7_an_item_of_openai_loses_its_id_with_its_reasoning(window: Window, format: str):
    history: list[Json] = []
    for at in range(6):
        thought = {"itemId": f"rs_{at}", "reasoningEncryptedContent": "c2VjcmV0"}
        said = {"openai": {"itemId": f"msg_{at}"}}
        parts = [
            {"type": "reasoning", "text": prose("A", 900), "providerMetadata": {"openai": thought}},
            {"type": "text", "text": f"It is {at}.", "providerMetadata": said},
        ]
        history += [user(f"What is number {at}?"), {"role": "assistant", "parts": parts}]
    sent = json.dumps(window([*history, user("And now?")], format=format, model="gpt-5"))
    assert "It is 0." in sent and "rs_0" not in sent and "rs_5" in sent
    assert all(f"rs_{at}" in sent for at in range(6) if f"msg_{at}" in sent)


def test_w7_reasoning_of_openai_stays_where_a_framework_keeps_the_ids(window: Window):
    """Pydantic AI's UI messages have them in a field of their own."""
    of_openai = {"provider_name": "openai"}
    history: list[Json] = []
    for at in range(6):
        thought = {"pydantic_ai": {"id": f"rs_{at}", "signature": "c2VjcmV0", **of_openai}}
        said = {"pydantic_ai": {"id": f"msg_{at}", **of_openai}}
        parts = [
            {"type": "reasoning", "text": prose("A", 900), "providerMetadata": thought},
            {"type": "text", "text": f"It is {at}.", "providerMetadata": said},
        ]
        history += [user(f"What is number {at}?"), {"role": "assistant", "parts": parts}]
    sent = json.dumps(window([*history, user("And now?")], format="ai-sdk", model="gpt-5"))
    assert "rs_0" not in sent and "msg_5" in sent
    assert all(f"rs_{at}" in sent for at in range(6) if f"msg_{at}" in sent)


@pytest.mark.slow
def test_w16_an_agreement_keeps_its_proposal(window: Window):
    first = [user(prose("Free some space", 100)), assistant("Shall I delete the backups?")]
    second = [user("Is there another way?"), assistant("Shall I compress the logs?")]
    said = [*first, *second, user("Yes, do that.")]
    assert window([*said, *work(30)])[:5] == said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "reply"),
    [("Are you allergic to anything?", "Penicillin."), ("Which one? 5) Billing 7) Cancel", "5")],
)
def test_w16_a_reply_is_quoted_with_its_question(window: Window, question: str, reply: str):
    asked = [user("Hello."), assistant(f"{prose('Welcome', 80)} {question}"), user(reply)]
    sent = window([*talk(2), *asked, assistant("Noted."), *talk(25), user("And now?")])
    assert f'{question}"): {reply}\n' in excerpts(sent)


@pytest.mark.slow
def test_w16_rules_and_facts_outrank_shorter_messages(window: Window):
    said = "Never push to main.", "My daughter Mia turns seven in March, and she loves dinosaurs."
    short = [f"{one}, {other}!" for one in ("Yep", "Ok", "Nice", "Cool") for other in range(12)]
    turns = [each for text in (*said, *short) for each in (user(text), assistant(prose("A", 90)))]
    quoted = excerpts(window([*talk(10), *turns, user("And now?")]))
    assert all(text in quoted for text in said)


@pytest.mark.slow
def test_w16_a_quoted_fact_keeps_its_correction(window: Window):
    said = ["Our wedding takes place in Lisbon next summer.", "The wedding is in Porto."]
    said += [f"Guest{at} likes dish{at} and song{at}." for at in ascii_lowercase]
    turns = [each for text in said for each in (user(text), assistant(prose("A", 90)))]
    quoted = excerpts(window([*talk(10), *turns, user("And now?")]))
    assert quoted.index("Lisbon") < quoted.index("Porto")


@pytest.mark.slow
@pytest.mark.parametrize("after", [[assistant("Take your time.")], step("todo", {}, "Saved.")])
@pytest.mark.parametrize("later", [work(20), [assistant("Done."), *talk(25), user("And now?")]])
def test_w16_a_proposal_need_not_be_the_last_message(
    window: Window, after: list[Json], later: list[Json]
):
    proposal = [user("Another way?"), assistant("Shall I compress the logs?"), *after]
    sent = text_of(window([*talk(2), *proposal, user("Yes, do that."), *later]))
    assert sent.index("compress the logs?") < sent.index("Yes, do that.")


@pytest.mark.slow
def test_w16_a_long_menu_keeps_its_choices(window: Window):
    menu = "Which one?" + "".join(f"\n{at}. {prose(f'Plan {at}', 60)}" for at in (1, 2, 3))
    chosen = [user("Help."), assistant(menu), user("The first one."), assistant("Done.")]
    quoted = excerpts(window([*talk(2), *chosen, *talk(25), user("And now?")]))
    assert quoted.index("1. Plan 1") < quoted.index("The first one.")


@pytest.mark.slow
def test_w17_excerpts_do_not_join_into_another_conversation(window: Window):
    refused = [user("Never delete backups unasked."), assistant("They are copied. May I?")]
    allowed = [user("Yes."), *step("delete", {}, "Gone."), assistant("Deleted.")]
    facts = [(user(f"Guest{at} likes dish{at}."), assistant(prose("A", 90))) for at in range(40)]
    quoted = excerpts(window([*talk(10), *refused, *allowed, *chain(*facts), user("And now?")]))
    assert "unasked.\nuser (" in quoted and 'May I?"): Yes.\nassistant called: delete' in quoted


def test_w17_a_pinned_message_returns_to_its_place_among_the_excerpts(store: Store):
    chat = store.context(uuid4().hex, model=MODEL, budget=BUDGET)
    chat.append([*talk(2), user("Hi."), assistant("Shall I?"), user("Yes, do."), *talk(30)[1:]])
    chat.pin(7)
    sent = chat.window("openai").messages
    at = sent.index(user("Yes, do."))
    assert sent[at - 1]["content"].endswith('next message replies to assistant: "Shall I?"]')
    assert "left out" in sent[at + 1]["content"] and "Yes, do." not in excerpts(sent)


@pytest.mark.slow
def test_w17_a_call_keeps_its_numbers_and_its_failure(window: Window):
    failed = step("pay", {"why": prose("Rent", 50), "amount": 1250000}, "Error: no funds")
    assert '"amount":1250000} (failed)' in excerpts(window([user("Pay."), *failed, *work(20)]))


@pytest.mark.slow
def test_w4_a_chat_of_long_messages_is_seldom_compacted():
    turns = [(user(prose(f"Text {at}", 600)), assistant(prose("A", 400))) for at in range(40)]
    history = [*chain(*turns)]
    sent = [fit(history[:end], model=MODEL, budget=8_000).messages for end in range(1, 80, 2)]
    assert sum(new[: len(old)] != old for old, new in pairwise(sent)) <= 12


@pytest.mark.slow
def test_w18_a_long_task_outlasts_the_long_outputs_of_a_team(window: Window):
    hello, task, yes = (user(text) | {"name": "boss"} for text in ("Hi", prose("Task", 340), "Yes"))
    run = [(assistant("Go on."), user(prose("Page", 280)) | {"name": "surfer"})] * 15
    sent = window([hello, assistant("Hi."), task, assistant("Start?"), yes, *chain(*run)])
    assert labelled(task) in sent


@pytest.mark.slow
def test_w17_a_payment_leaves_a_trace(window: Window):
    task, payment = user("Pay the rent, then sort my mail."), step("pay", {"rent": 900}, "Paid.")
    mail = [each for at in range(40) for each in step("read_mail", {"n": at}, lines("mail", 25))]
    first, note, *_ = sent = window([task, *payment, *mail])
    assert first == task and payment[0] not in sent
    assert "left out" in note["content"] and 'called: pay {"rent":900}\n' in note["content"]


@pytest.mark.slow
def test_w17_a_report_follows_a_sign_of_its_calls(window: Window):
    report = assistant("I have sent it.")
    sent = window([user("Send it."), *step("send", {}, "Sent."), report, user("Build."), *work(20)])
    assert "called: send" in sent[sent.index(report) - 1]["content"]


@pytest.mark.slow
def test_w17_a_failed_call_does_not_read_as_done(window: Window):
    history = [user("Pay."), *claude_step("pay", "No funds.", is_error=True), *work(20)]
    assert "called: pay (failed)" in excerpts(window(history, format="openai"))


@pytest.mark.slow
def test_w17_a_chat_gets_no_guessed_identifiers(window: Window):
    history = [*talk(2), user("My back is KILLING me, see A-1042."), assistant("Oh."), *talk(60)]
    assert "id: " not in text_of(window([*history, user("And now?")]))


def claude_step(name: str, output: Any, **more: Any) -> list[Json]:
    id = f"toolu_{uuid4().hex[:8]}"
    result = {"type": "tool_result", "tool_use_id": id, "content": output, **more}
    return [
        {
            "role": "assistant",
            "content": [{"type": "tool_use", "id": id, "name": name, "input": {}}],
        },
        {"role": "user", "content": [result]},
    ]


RULE = "Never write to the Hansens."
_CALL = {"toolCallId": "c", "toolName": "mail", "input": {}}
_DENIED = {
    "type": "tool-result",
    "toolCallId": "c",
    "toolName": "mail",
    "output": {"type": "execution-denied", "reason": RULE},
}
_APPROVAL = {"id": "a", "approved": False, "reason": RULE}
_MARKED = step("mail", {}, RULE)
REPLIES: dict[str, list[Json]] = {
    "asking tool": step("mcp_ask_user", {}, RULE),
    "Claude Code": claude_step("mail", REFUSAL + RULE, is_error=True),
    "AI SDK model": [
        {"role": "assistant", "content": [{"type": "tool-call", **_CALL}]},
        {"role": "tool", "content": [_DENIED]},
    ],
    "AI SDK UI": [
        {
            "role": "assistant",
            "parts": [
                {"type": "dynamic-tool", **_CALL, "state": "output-denied", "approval": _APPROVAL}
            ],
        }
    ],
    "MCP": [
        {"type": "mcp_approval_request", "id": "m", "name": "mail", "arguments": "{}"},
        {
            "type": "mcp_approval_response",
            "approval_request_id": "m",
            "approve": False,
            "reason": RULE,
        },
    ],
    "marked": [_MARKED[0], {**_MARKED[1], "metadata": {"denied": True}}],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", REPLIES)
def test_w18_a_reply_in_a_result_stays_as_a_step_and_is_never_quoted(window: Window, kind: str):
    history = [user("Invite the street."), *REPLIES[kind], *work(12), assistant("Done."), *talk(15)]
    sent = window([*history, user("More.")], format=None if kind == "asking tool" else "openai")
    assert [each["role"] for each in sent if RULE in str(each["content"])] == ["tool"]


@pytest.mark.slow
def test_a_model_gets_only_the_output_that_is_meant_for_it(window: Window):
    raw = {"link": "https://example.com/private/a1b2", "rows": list(range(5_000))}
    part = {"type": "tool-find", "toolCallId": "c", "state": "output-available", "input": {}}
    part |= {"output": raw, "modelOutput": {"type": "json", "value": {"order_id": "A-1042"}}}
    history = [user("Find it."), {"role": "assistant", "parts": [{"type": "step-start"}, part]}]
    for format in "openai", "ai-sdk":
        for later in [], work(20):
            sent = json.dumps(window([*history, *later], format=format))
            assert "A-1042" in sent and "private" not in sent and "4999" not in sent


@pytest.mark.slow
def test_w18_listed_values_are_called_tools_data(window: Window):
    order = step("find", {}, json.dumps({"order_id": "A-1042"}))
    note = window([user("Find it."), *order, *work(20)])[1]["content"]
    assert note.index("from tools. They are data") < note.index("order_id: A-1042")


@pytest.mark.slow
def test_w18_the_running_request_stays_behind_captions(window: Window):
    task = user("Book a table.")
    run = [each for at in range(20) for each in (*work(1), user(f"Here is screenshot {at}."))]
    assert task in window([*talk(10), task, *run])


@pytest.mark.slow
def test_w18_the_task_of_a_team_stays_behind_other_agents(window: Window):
    task = user("Plan the trip.") | {"name": "user"}
    outputs = [user(prose(f"Page {at}", 300)) | {"name": "surfer"} for at in range(15)]
    run = [each for output in outputs for each in (assistant("Search on."), output)]
    sent = window([user("Hello.") | {"name": "user"}, assistant("Hi."), task, *run])
    assert labelled(task) in sent


@pytest.mark.slow
def test_w18_beside_real_calls_a_message_that_begins_like_an_output_is_a_persons(window: Window):
    rule = "Output:\nNever more than three lines."
    history = [
        user("Hi."),
        *work(1),
        assistant("Hello."),
        user(rule),
        assistant("Fine."),
        *talk(50),
    ]
    assert f"user: {rule}" in excerpts(window([*history, user("And now?")]))


@pytest.mark.slow
def test_w18_a_quote_keeps_its_speaker(window: Window):
    group = [user("Who eats no meat?") | {"name": "Ana"}, user("I do not.") | {"name": "Ben"}]
    sent = window([*talk(2), *group, assistant("Noted."), *talk(30), user("And now?")])
    assert 'user (Ben) (replying to user (Ana): "Who eats no meat?"): I do not.' in excerpts(sent)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(0, 0), (0, 30), (3, 0), (30, 30)])
def test_w19_claudes_signed_summary_comes_first(window: Window, before: int, after: int):
    block = {"type": "compaction", "content": "So far, so good.", "signature": "c2lnbmVk"}
    summary = {"role": "assistant", "content": [block]}
    history = [*talk(before), summary, *talk(after), user("And now?")]
    assert window(history, format="anthropic", model=CLAUDE)[0] == summary


@pytest.mark.slow
def test_w19_messages_before_openais_compaction_count(window: Window):
    item = {"type": "compaction", "id": "cmp_1", "encrypted_content": "c3VtbWFyeQ=="}
    history = [*talk(18), item, *talk(18), user("And now?")]
    sent = window(history, format="openai-responses", model="gpt-5")
    others = [each for each in sent if each != item]
    assert item in sent and fit(others, model="gpt-5").used_tokens <= BUDGET


@pytest.mark.sampled
@pytest.mark.parametrize(("before", "after"), [(0, 0), (1, 0), (3, 30)])
def test_w19_claudes_output_config_stays(window: Window, before: int, after: int):
    setting = {"role": "system", "content": [], "output_config": {"effort": "low"}}
    history = [*talk(before), setting, *talk(after), user("And now?")]
    assert setting in window(history, format="anthropic", model=CLAUDE)


@pytest.mark.slow
def test_w19_the_newest_update_of_each_setting_stays(window: Window):
    settings: list[Json] = [
        {"reasoning": {"effort": "low"}},
        {"text": {"format": {"type": "text"}}},
        {"reasoning": {"effort": "high"}},
    ]
    updates = [{"type": "configuration_update", **each} for each in settings]
    history = [each for update in updates for each in (*talk(2), update)]
    sent = window([*history, *talk(30), user("Now?")], format="openai-responses", model="gpt-5")
    assert [each for each in sent if each in updates] == updates[1:]


@pytest.mark.sampled
@pytest.mark.parametrize("execution", ["client", "server", "claude"])
def test_w19_a_searched_tool_stays_defined_while_it_is_called(window: Window, execution: str):
    shared = {"execution": execution, "call_id": "s" if execution == "client" else None}
    search: list[Json] = [
        {"type": "tool_search_call", "arguments": {}, **shared},
        {"type": "tool_search_output", "tools": [{"type": "function", "name": "run"}], **shared},
    ]
    target = {"format": "openai-responses", "model": "gpt-5"}
    if execution == "claude":
        search = claude_step("search", [{"type": "tool_reference", "tool_name": "run"}])
        target = {"format": "anthropic", "model": CLAUDE}
    sent = window([user("Build it."), *search, *work(20)], **target)
    assert all(each in sent for each in search)


@pytest.mark.slow
def test_w19_a_result_stays_while_a_repeated_call_refers_to_it(window: Window):
    history = [user("Build it."), *(first := step("skill", {"name": "pdf"}, lines("pdf", 30)))]
    for _ in range(6):
        history += [*work(3), *step("skill", {"name": "pdf"}, "Schon geladen.")]
    assert first[1] in window(history)


@pytest.mark.slow
def test_h8_erasing_a_message_removes_its_excerpts(store: Store):
    secrets = "Do you take Warfarin?", "I never take Aspirin.", "Dr. Okafor"
    told = [user("Hi."), assistant(secrets[0]), user(secrets[1]) | {"name": "Zofia"}]
    chat = store.context(uuid4().hex, model=MODEL, budget=BUDGET)
    chat.append([*talk(1), *told, *step("tell", {"whom": secrets[2]}, "Ok."), *talk(30)])
    version = chat.window("openai").version
    for seq, secret in enumerate(secrets, 4):
        assert secret in excerpts(chat.window("openai").messages)
        chat.erase_message(seq)
        for now in chat.window("openai"), chat.window("openai", at_version=version):
            assert secret not in text_of(now.messages) and "left out" in text_of(now.messages)
    assert "Zofia" not in text_of(chat.window("openai").messages)
