"""Items: edits cost the same in any order, and no placeholder or marker costs more than its
constant."""

import json
from itertools import permutations
from typing import Any

import pytest

from context_windows import tokens
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    COSTLY_SEQ,
    HOSTED,
    MEDIA,
    OTHER,
    PLACEHOLDER_TEXT,
    REASONING,
    RESULT,
    TEXT,
    UNSEEN,
    check_part,
    describe_part,
    part_kind,
    shown_part,
)
from context_windows.messages.shapes import FormatError
from context_windows.window.items import (
    MESSAGE_OVERHEAD_TOKENS,
    PLACEHOLDER_TOKENS,
    Info,
    MessageItem,
    edited,
    live_item,
)
from context_windows.window.synthetic_items import MARKER_TOKENS, marker_item
from support.contexts.window_messages import Message, prepare_one

CALL_IDS = [
    "call_Uox6HQUjKEYDgoCMN8xYNgiU",
    "call_4ZkQw9XbJr2TnV7yPq1LmE8d",
    "toolu_01UhG8eaHS82ZjOjrJH8KyeH",
    "toolu_vrtx_01ze0dDMtroCwxbzj30Gms0m",
    "28ee7a2b-7f53-41c5-b5f2-c100ebb2ae86",
    "call_c3aacb9b5c7941ad803c2b65f03754f6",
    "chatcmpl-tool-fcebd20ed4134c71b213f07c50f02e7e",
    "EH2SsPUW6",
    "functions.get_user_details:0",
]


def make_item(message: Message) -> MessageItem:
    made = prepare_one(message)
    return live_item(1, b'{"seq":1,%b}' % made.fields, Info(made.role, made.tokens, made.parts, 1))


class TestEdits:
    MESSAGE = Message(
        "assistant",
        (
            ("text", 7),
            ("reasoning", 11),
            ("ui", "a", "output-available", 300),
            ("result", "b", 200),
        ),
    )

    def test_w5_edits_give_the_same_item_in_any_order(self) -> None:
        edits: list[dict[str, Any]] = [
            {"skipped": [0]},
            {"cleared": [2]},
            {"cleared": [3]},
            {"counts": (8, 12, 310, 210)},
            {"pinned": True},
        ]
        made = []
        for order in permutations(edits):
            item = make_item(self.MESSAGE)
            for edit in order:
                item = edited(item, **edit)
            made.append(
                (
                    item.body,
                    item.tokens,
                    item.skipped,
                    item.cleared,
                    item.counts,
                    item.parts,
                    item.pinned,
                    item.in_prefix_itself,
                )
            )
        at_once = edited(
            make_item(self.MESSAGE),
            skipped=[0],
            cleared=[2, 3],
            counts=(8, 12, 310, 210),
            pinned=True,
        )
        assert set(made) == {made[0]} and made[0][:2] == (at_once.body, at_once.tokens)

    def test_tokens_are_the_remaining_parts_and_the_overhead(self) -> None:
        item = make_item(self.MESSAGE)
        assert item.tokens == 4 + 7 + 11 + 300 + 200
        assert edited(item, skipped=[1, 3]).tokens == 4 + 7 + 300
        assert edited(item, cleared=[3]).tokens == 4 + 7 + 11 + 300 + PLACEHOLDER_TOKENS
        assert edited(item, cleared=[2]).tokens == 4 + 7 + 11 + 200 + 1 + PLACEHOLDER_TOKENS

    def test_a_clients_token_count_has_no_extra_overhead(self) -> None:
        item = make_item(Message("user", (("text", 5), ("opaque", 5)), token_count=40))
        assert edited(item, skipped=[1]).tokens == 40
        assert edited(item, skipped=[0]).tokens == 0
        assert edited(item, counts=(6, 7)).tokens == MESSAGE_OVERHEAD_TOKENS + 13

    def test_an_edited_body_has_its_new_cost_and_the_original_stays(self) -> None:
        item = make_item(self.MESSAGE)
        new = edited(item, skipped=[0], cleared=[3])
        body = json.loads(new.body)
        assert body["token_count"] == new.tokens and len(body["parts"]) == 3
        assert body["parts"][2]["output"] == PLACEHOLDER_TEXT.format(body["seq"])
        assert new.original == item.body

    def test_a_pin_does_not_change_the_body(self) -> None:
        item = make_item(self.MESSAGE)
        assert edited(item, pinned=True).body == item.body
        assert edited(edited(item, pinned=True), pinned=False).is_edited() is False


class TestConstants:
    @pytest.mark.slow
    @pytest.mark.parametrize("tokenizer", ["o200k_base", "cl100k_base"])
    @pytest.mark.parametrize("call_id", CALL_IDS)
    def test_w1_a_placeholder_costs_no_more_than_its_constant(
        self, call_id: str, tokenizer: str
    ) -> None:
        text = PLACEHOLDER_TEXT.format(COSTLY_SEQ)
        forms = [
            {"type": "tool_result", "tool_call_id": call_id, "output": text},
            {
                "type": "tool_result",
                "tool_use_id": call_id,
                "content": text,
                "is_error": False,
            },
            {
                "type": "tool-result",
                "toolCallId": call_id,
                "toolName": "get_reservation_details",
                "output": {"type": "text", "value": text},
            },
        ]
        assert max(tokens.count_part(tokenizer, form) for form in forms) <= PLACEHOLDER_TOKENS

    @pytest.mark.slow
    @pytest.mark.parametrize("tokenizer", ["o200k_base", "cl100k_base"])
    @pytest.mark.parametrize("call_id", CALL_IDS)
    def test_w1_a_marker_costs_no_more_than_its_constant(
        self, call_id: str, tokenizer: str
    ) -> None:
        message = json.loads(marker_item(1, call_id).body)
        assert message["token_count"] == MARKER_TOKENS
        assert (
            tokens.count_part(tokenizer, message["parts"][0]) + MESSAGE_OVERHEAD_TOKENS
            <= MARKER_TOKENS
        )


class TestParts:
    @pytest.mark.parametrize(
        ("part_type", "kind"),
        [
            ("text", TEXT),
            ("reasoning", REASONING),
            ("thinking", REASONING),
            ("redacted_thinking", REASONING),
            ("tool_call", CALL),
            ("tool-call", CALL),
            ("tool_use", CALL),
            ("tool_result", RESULT),
            ("tool-result", RESULT),
            ("tool-search", CALL_AND_RESULT),
            ("dynamic-tool", CALL_AND_RESULT),
            ("image_url", MEDIA),
            ("data-tool", UNSEEN),
            ("web_search_call", HOSTED),
            ("weather", OTHER),
        ],
    )
    def test_kinds_follow_from_the_type(self, part_type: str, kind: int) -> None:
        assert part_kind({"type": part_type}) == kind

    @pytest.mark.parametrize("tool", ["call", "result", "approval-request", "search"])
    def test_a_tool_may_have_any_name(self, tool: str) -> None:
        part = {"type": f"tool-{tool}", "toolCallId": "a", "state": "output-available"}

        check_part(part)

        mark = describe_part(part, 5)
        assert (mark.kind, mark.name, mark.ended) == (CALL_AND_RESULT, tool, True)

    @pytest.mark.parametrize("approved", [True, False])
    def test_a_refused_call_has_ended(self, approved: bool) -> None:
        approval = {"id": "p", "approved": approved}
        part = {"type": "tool-n", "toolCallId": "a", "state": "approval-responded"}

        mark = describe_part({**part, "approval": approval}, 5)

        assert mark.ended == mark.fixed == (not approved)

    def test_preliminary_output_is_no_result(self) -> None:
        part = {"type": "tool-n", "toolCallId": "a", "state": "output-available"}

        assert describe_part(part, 5).ended
        assert not describe_part({**part, "preliminary": True}, 5).ended

    @pytest.mark.parametrize(
        ("part", "call_id"),
        [
            ({"type": "tool_call", "tool_call_id": "a", "name": "n"}, "a"),
            ({"type": "tool-call", "toolCallId": "a", "toolName": "n"}, "a"),
            ({"type": "tool_use", "id": "a", "name": "n"}, "a"),
            ({"type": "tool_result", "tool_call_id": "a"}, "a"),
            ({"type": "tool_result", "tool_use_id": "a"}, "a"),
            ({"type": "tool-result", "toolCallId": "a"}, "a"),
            ({"type": "tool-n", "toolCallId": "a"}, "a"),
            (
                {
                    "type": "dynamic-tool",
                    "toolCallId": "a",
                    "toolName": "n",
                    "state": "input-available",
                },
                "a",
            ),
        ],
    )
    def test_call_ids_are_found_in_every_format(self, part: dict[str, Any], call_id: str) -> None:
        check_part(part)
        assert describe_part(part, 5).call_id == call_id

    @pytest.mark.parametrize(
        ("part", "field"),
        [
            ({}, "p.type"),
            ({"type": ""}, "p.type"),
            ({"type": 5}, "p.type"),
            ({"type": "text"}, "p.text"),
            ({"type": "text", "text": 5}, "p.text"),
            ({"type": "tool_call", "name": "n"}, "p.tool_call_id"),
            ({"type": "tool_call", "tool_call_id": "a"}, "p.name"),
            ({"type": "tool_result", "tool_call_id": ""}, "p.tool_call_id"),
            ({"type": "tool_result"}, "p.tool_call_id"),
            ({"type": "tool-result", "toolCallId": 5}, "p.toolCallId"),
            ({"type": "tool-n"}, "p.toolCallId"),
            ({"type": "tool-n", "toolCallId": "a", "state": 5}, "p.state"),
            ({"type": "dynamic-tool", "toolCallId": "a"}, "p.toolName"),
        ],
    )
    def test_s1_a_part_with_a_missing_or_invalid_field_is_refused(
        self, part: dict[str, Any], field: str
    ) -> None:
        with pytest.raises(FormatError) as caught:
            check_part(part, "p")
        assert caught.value.field == field

    @pytest.mark.parametrize(
        ("part", "shown"),
        [
            ({"type": "tool_result", "output": " \n"}, {"output": "(no output)"}),
            ({"type": "tool_result"}, {"output": "(no output)"}),
            ({"type": "tool_result", "content": []}, {"content": "(no output)"}),
            (
                {"type": "tool_result", "content": [{"type": "text", "text": ""}]},
                {"content": "(no output)"},
            ),
            (
                {"type": "tool-result", "output": {"type": "text", "value": ""}},
                {"output": {"type": "text", "value": "(no output)"}},
            ),
            ({"type": "tool_result", "output": []}, {"output": []}),
            ({"type": "tool_result", "output": 0}, {"output": 0}),
            ({"type": "tool_result", "output": "x"}, {"output": "x"}),
            ({"type": "text", "text": ""}, {"text": ""}),
        ],
    )
    def test_a_blank_result_reads_no_output(
        self, part: dict[str, Any], shown: dict[str, Any]
    ) -> None:
        assert shown_part(part) == {**part, **shown}
        assert (shown_part(part) is part) == (part == {**part, **shown})

    @pytest.mark.parametrize(
        ("part", "is_unseen"),
        [
            ({"type": "text", "text": " "}, True),
            ({"type": "text", "text": " a"}, False),
            ({"type": "step-start"}, True),
            ({"type": "data-weather", "data": {"sun": 1}}, True),
            ({"type": "source-url", "url": "https://example.com"}, True),
            ({"type": "reasoning", "text": "", "state": "done"}, True),
            ({"type": "reasoning", "text": "", "encrypted_content": "gAAA"}, False),
            ({"type": "tool_result", "tool_call_id": "a", "output": ""}, False),
            ({"type": "image", "url": "https://example.com/a.png"}, False),
        ],
    )
    def test_some_parts_have_nothing_for_a_model(
        self, part: dict[str, Any], is_unseen: bool
    ) -> None:
        assert describe_part(part, 5).is_unseen() is is_unseen

    @pytest.mark.parametrize(
        ("part", "error"),
        [
            ({"type": "tool_result", "tool_use_id": "a", "is_error": True}, True),
            ({"type": "tool_result", "tool_use_id": "a", "isError": True}, True),
            (
                {
                    "type": "tool-result",
                    "toolCallId": "a",
                    "output": {"type": "error-text", "value": "no"},
                },
                True,
            ),
            ({"type": "tool-n", "toolCallId": "a", "state": "output-error"}, True),
            ({"type": "tool_result", "tool_use_id": "a", "output": "error"}, False),
        ],
    )
    def test_errors_are_recognized_by_their_flags(self, part: dict[str, Any], error: bool) -> None:
        assert describe_part(part, 5).fixed is error
