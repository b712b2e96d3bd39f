"""S1: invalid input causes a 4xx that names the field, never a 500, and changes nothing."""

import asyncio
import gzip
import zlib
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

import msgspec
import pytest
import zstandard

from context_node.base.config.settings import HttpLimits
from context_node.http.schema import parsing
from support.api.controlled_service import ControlledService
from support.api.http_api import JSON, Api
from support.nodes.in_process import http_api

MESSAGES = "/v1/contexts/c1/messages?create=true"
TEXT = {"role": "user", "parts": [{"type": "text", "text": "hi"}]}


def digest(service: ControlledService) -> list[int]:
    """The applied index of each replica. Every change raises one."""
    return [replica.applied_index for replica in service.node.shards.all()]


class Shared(NamedTuple):
    """A node with the context c1, for all tests that need no node of their own."""

    service: ControlledService
    api: Api

    async def refused(
        self,
        data: bytes,
        status: int = 400,
        path: str = MESSAGES,
        headers: dict[str, str] | None = None,
    ) -> Any:
        """Send a body. Check that the node rejects it with `status` and changes nothing. Returns
        the error."""
        before = digest(self.service)
        response = await self.api.call(
            "POST", path, data=data, headers=JSON if headers is None else headers
        )
        assert response.status == status, (response.status, response.body[:300])
        assert response.error
        assert digest(self.service) == before
        assert (await self.api.append("c1")).status == 201, "the node still serves"
        return response.json


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as running:
        yield running


@pytest.fixture(scope="module")
def node(runner: asyncio.Runner) -> Iterator[Shared]:
    service, stack = ControlledService(), AsyncExitStack()
    api = runner.run(stack.enter_async_context(http_api(service)))
    runner.run(api.append("c1"))
    yield Shared(service, api)
    runner.run(stack.aclose())


def with_part(text: bytes) -> bytes:
    return b'{"message":{"role":"user","parts":[{"type":"x","v":' + text + b"}]}}"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("data", "field"),
    [
        (b"", "body"),
        (b"   ", "body"),
        (b"{", "body"),
        (b"nonsense", "body"),
        (b'{"message":}', "body"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}]}} trailing', "body"),
        (b"[]", "body"),
        (b"null", "body"),
        (b'"text"', "body"),
        (b"\xef\xbb\xbf{}", "body"),
        (b"{}", "message"),
        (b'{"message":{"role":"user"}}', "message"),
        (b'{"message":null}', "message"),
        (b'{"message":[]}', "message"),
        (b'{"messages":[]}', "messages"),
        (b'{"messages":{}}', "messages"),
        (b'{"message":{"role":"user","parts":[]}}', "message.parts"),
        (b'{"message":{"role":"user","parts":[1]}}', "message.parts[0]"),
        (b'{"message":{"role":"user","parts":[{}]}}', "message.parts[0].type"),
        (b'{"message":{"role":"user","parts":[{"type":""}]}}', "message.parts[0].type"),
        (b'{"message":{"role":"user","parts":[{"type":7}]}}', "message.parts[0].type"),
        (b'{"message":{"role":"user","parts":[{"type":"text"}]}}', "message.parts[0].text"),
        (b'{"message":{"role":"user","parts":[{"type":"text","text":null}]}}',
        "message.parts[0].text"),
        (b'{"message":{"role":"assistant","parts":[{"type":"tool_call","name":"f"}]}}',
        "message.parts[0].tool_call_id"),
        (b'{"message":{"role":"","parts":[{"type":"x"}]}}', "message.role"),
        (b'{"message":{"role":"User","parts":[{"type":"x"}]}}', "message.role"),
        (b'{"message":{"role":"user\\n","parts":[{"type":"x"}]}}', "message.role"),
        (b'{"message":{"role":"' + b"a" * 33 + b'","parts":[{"type":"x"}]}}', "message.role"),
        (b'{"message":{"parts":[{"type":"x"}]}}', "message.role"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"token_count":-1}}',
        "message.token_count"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"token_count":1.5}}',
        "message.token_count"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"token_count":"1"}}',
        "message.token_count"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"token_count":true}}',
        "message.token_count"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"metadata":[]}}', "message.metadata"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"id":7}}', "message.id"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"tokencount":7}}',
        "message.tokencount"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}],"content":"x"}}', "message.content"),
        (b'{"messages":[{"role":"user","parts":[{"type":"x"}]},{"role":"user"}]}', "messages[1]"),
        (b'{"messages":[{"role":"user","parts":[{"type":"x"},{"type":"text"}]}]}',
        "messages[0].parts[1].text"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}]},"if_version":"1"}', "if_version"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}]},"if_version":99999999999999999999}',
        "if_version"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}]},"ifVersion":1}', "ifVersion"),
        (b'{"message":{"role":"user","parts":[{"type":"x"}]},"messages":[]}', "messages"),
    ],
)  # fmt: skip
async def test_the_error_for_an_invalid_body_names_the_field(
    node: Shared, data: bytes, field: str
) -> None:
    assert (await node.refused(data))["details"]["field"] == field


@pytest.mark.parametrize(
    "value",
    [
        b"NaN", b"Infinity", b"-Infinity", b"nan", b"1e999", b"01", b"+1", b".5", b"1.", b"0x10",
        b"'a'", b"undefined",
        b'"\xff"', b'"\xc0\x80"', b'"\xf5\x80\x80\x80"', b'"\x01"', b'"\\x"', b'"\\u12"', b'"open',
        b"9223372036854775808", b"-9223372036854775809", b"9" * 400, b"9" * 5000,
        b'{"deep":[99999999999999999999]}',
    ],
)  # fmt: skip
async def test_values_outside_i_json_are_rejected(node: Shared, value: bytes) -> None:
    await node.refused(with_part(value))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b'"\\ud800"', "\ufffd"),
        (b'"\\udc00"', "\ufffd"),
        (b'"\\ud800\\u0041"', "\ufffdA"),
        (b'"\\ud83d\\ude00\\ude00"', "\U0001f600\ufffd"),
        (b'"\\\\ud800 \\ud800"', "\\ud800 \ufffd"),
        (b'"\xed\xa0\x80"', "\ufffd"),
    ],
)
def test_half_a_surrogate_pair_in_a_message_is_repaired(value: bytes, text: str) -> None:
    decoder = msgspec.json.Decoder(str)
    assert parsing.decode_repaired(value, decoder, 9) == (text, True)
    assert parsing.decode_repaired(b'"ok"', decoder, 9) == ("ok", False)


@pytest.mark.parametrize(
    "value",
    [
        b"9223372036854775807",
        b"-9223372036854775808",
        b"1e308",
        b'"\\ud83d\\ude00"',
        b'"\\u0000"',
        b"-0.0",
    ],
)
async def test_extreme_values_of_i_json_are_accepted(node: Shared, value: bytes) -> None:
    response = await node.api.call("POST", MESSAGES, data=with_part(value), headers=JSON)
    assert response.status == 201, response.body


async def test_the_last_value_of_a_repeated_key_wins() -> None:
    async with http_api() as api:
        assert (
            await api.call("POST", MESSAGES, data=with_part(b'1,"v":2'), headers=JSON)
        ).status == 201
        kept = (await api.get("/v1/contexts/c1/messages")).json["messages"][0]
        assert kept["parts"] == [{"type": "x", "v": 2}]


@pytest.mark.parametrize(
    "data",
    [
        b"[" * 100_000,
        b'{"a":' * 100_000,
        with_part(b"[" * 100_000 + b"]" * 100_000),
        with_part(b"[" * 61 + b"]" * 61),
        with_part(b'[{"' + b'\\"' * 1000 + b'":' + b"[" * 70 + b"]" * 70 + b"}]"),
        b"[],{}" * 800_000,
    ],
)
async def test_deep_nesting_is_rejected_before_decoding(node: Shared, data: bytes) -> None:
    await node.refused(data)


async def test_nesting_up_to_the_limit_and_brackets_in_strings_are_accepted() -> None:
    async with http_api() as api:
        for value in (
            b"[" * 60 + b"]" * 60,
            b'"' + b"[{" * 5000 + b'"',
            b"[" + b"[]," * 5000 + b"[]]",
        ):
            response = await api.call("POST", MESSAGES, data=with_part(value), headers=JSON)
            assert response.status == 201, response.body


async def test_input_above_a_limit_causes_413() -> None:
    limits = HttpLimits(
        message_bytes_max=2000,
        batch_bytes_max=10_000,
        metadata_bytes_max=100,
        parts_max=3,
        batch_messages_max=4,
    )
    service = ControlledService()
    async with http_api(service, limits=limits) as api:
        await api.append("c1")
        before = digest(service)
        big = {"role": "user", "parts": [{"type": "text", "text": "x" * 3000}]}
        bodies: list[tuple[Any, str]] = [
            ({"message": big}, "message"),
            ({"messages": [TEXT, big]}, "messages[1]"),
            ({"messages": [TEXT] * 5}, "messages"),
            ({"message": {"role": "user", "parts": [{"type": "x"}] * 4}}, "message.parts"),
            ({"message": {**TEXT, "metadata": {"a": "x" * 200}}}, "message.metadata"),
            (
                {"message": {"role": "user", "parts": [{"type": "text", "text": "x" * 20_000}]}},
                "body",
            ),
        ]
        for body, field in bodies:
            response = await api.call("POST", MESSAGES, body)
            assert (response.status, response.field) == (413, field), response.json
        assert (
            await api.call("PUT", "/v1/contexts/c1", {"metadata": {"a": "x" * 200}})
        ).status == 413
        assert digest(service) == before


async def test_the_parts_of_a_batch_have_a_limit_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parsing, "BATCH_PARTS_MAX", 3)
    async with http_api(ControlledService()) as api:
        await api.append("c1")
        assert (await api.call("POST", MESSAGES, {"messages": [TEXT] * 3})).status == 201
        response = await api.call("POST", MESSAGES, {"messages": [TEXT] * 4})
        assert (response.status, response.field) == (413, "messages"), response.json


async def test_a_body_above_the_limit_is_not_read_completely() -> None:
    limits = HttpLimits(message_bytes_max=1000, batch_bytes_max=1000, file_bytes_max=3)
    async with http_api(limits=limits) as api:
        declared = (
            b"POST /v1/contexts/c1/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length:"
            b" 99999999999\r\n\r\n"
        )
        assert (await api.raw(declared + b"{}")).startswith(b"HTTP/1.1 413 ")
        chunked = (
            b"POST /v1/contexts/c1/messages HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding:"
            b" chunked\r\n\r\n"
        )
        endless = chunked + b"400\r\n" + b"x" * 1024 + b"\r\n"
        assert (await api.raw(endless)).startswith(b"HTTP/1.1 413 ")


@pytest.mark.slow
async def test_the_limit_applies_to_the_decompressed_size(node: Shared) -> None:
    bomb = gzip.compress(b" " * 50_000_000)
    assert len(bomb) < 100_000
    response = await node.refused(bomb, 413, headers={**JSON, "Content-Encoding": "gzip"})
    assert response["error"] == "too_large"


def zstd(data: bytes) -> bytes:
    return zstandard.ZstdCompressor().compress(data)


def bare_deflate(data: bytes) -> bytes:
    """Raw deflate data without the zlib header, which some clients send as `deflate`."""
    return zlib.compress(data)[2:-4]


def in_members(data: bytes) -> bytes:
    return gzip.compress(data[:9]) + gzip.compress(data[9:])


@pytest.mark.parametrize(
    ("coding", "pack"),
    [
        ("gzip", gzip.compress), ("GZIP", gzip.compress), ("gzip", in_members),
        ("deflate", zlib.compress), ("deflate", bare_deflate),
        ("zstd", zstd), ("identity", bytes),
    ],
)  # fmt: skip
async def test_valid_compressed_bodies_are_accepted_and_invalid_ones_rejected(
    node: Shared, coding: str, pack: Callable[[bytes], bytes]
) -> None:
    body = pack(msgspec.json.encode({"message": TEXT}))
    headers = {**JSON, "Content-Encoding": coding}
    assert (await node.api.call("POST", MESSAGES, data=body, headers=headers)).status == 201
    for broken in (b"not packed at all", body[:-9], b""):
        assert (await node.refused(broken, headers=headers))["error"] == "invalid_request"


async def test_an_unknown_content_coding_causes_415(node: Shared) -> None:
    for coding in ("br", "gzip, gzip", "x"):
        response = await node.refused(b"{}", 415, headers={**JSON, "Content-Encoding": coding})
        assert "gzip" in response["details"]["accepted"]


async def test_too_many_gzip_members_are_rejected(node: Shared) -> None:
    await node.refused(gzip.compress(b"{") * 100, headers={**JSON, "Content-Encoding": "gzip"})


async def test_a_wrong_content_type_causes_415_and_a_missing_one_means_json(node: Shared) -> None:
    data = msgspec.json.encode({"message": TEXT})
    for content_type in (
        "text/plain", "application/xml", "application/x-www-form-urlencoded",
        "application/json; charset=utf-16", "json", ";",
        "application/merge-patch+json",
    ):  # fmt: skip
        assert (await node.refused(data, 415, headers={"Content-Type": content_type}))[
            "error"
        ] == "unsupported_media_type"
    for headers in (
        {},
        {"Content-Type": "application/json; charset=UTF-8"},
        {"Content-Type": "Application/JSON"},
    ):
        assert (await node.api.call("POST", MESSAGES, data=data, headers=headers)).status == 201


@pytest.mark.parametrize(
    ("context_id", "status"),
    [
        ("a" * 256, 404), ("a" * 257, 400), ("a%2Fb", 400), ("%2e%2e", 400), ("%2E", 400),
        ("..", 400), (".", 400), ("a%00b", 400),
        ("%ff", 400), ("%C3%A9", 400), ("a%20b", 400), ("a+b", 400), ("a%0Ab", 400), ("%", 400),
        ("%zz", 400), ("", 400),
        ("a.b_c:d~e@f-g", 404), ("...", 404), ("%61", 404),
    ],
)  # fmt: skip
async def test_ids_are_validated_after_decoding(node: Shared, context_id: str, status: int) -> None:
    response = await node.api.get(f"/v1/contexts/{context_id}")
    assert response.status == status
    assert response.error == ("context_not_found" if status == 404 else "invalid_request")


async def test_encoded_and_plain_ids_name_the_same_context() -> None:
    async with http_api() as api:
        await api.append("user:1@x")
        for name in ("user:1@x", "user%3A1%40x", "%75ser:1@x"):
            assert (await api.get(f"/v1/contexts/{name}")).json["id"] == "user:1@x"


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("limit=0", "limit"), ("limit=1001", "limit"), ("limit=-1", "limit"), ("limit=x", "limit"),
        ("limit=1e2", "limit"),
        ("limit=1.0", "limit"), ("limit=", "limit"), ("limit=%2010", "limit"),
        ("limit=1_0", "limit"), ("limit=" + "9" * 5000, "limit"),
        ("limit=%D9%A3", "limit"), ("from_seq=" + "9" * 19, "from_seq"),
        ("from_seq=-" + "9" * 30, "from_seq"), ("from_seq=1,2", "from_seq"),
        ("direction=up", "direction"), ("consistency=maybe", "consistency"), ("limt=1", "limt"),
        ("limit=1&limit=2", "limit"),
        ("%ff=1", "query"), ("limit=%ff", "query"), ("min_version=-1", "min_version"),
        ("&".join(f"a{n}=1" for n in range(100)), "query"),
    ],
)  # fmt: skip
async def test_the_error_for_an_invalid_parameter_names_it(
    node: Shared, query: str, field: str
) -> None:
    response = await node.api.get(f"/v1/contexts/c1/messages?{query}")
    assert (response.status, response.field) == (400, field), response.json


async def test_unknown_parameters_are_rejected_on_every_route() -> None:
    async with http_api() as api:
        await api.append("c1")
        for method, path in (
            ("PUT", "/v1/contexts/c1"), ("GET", "/v1/contexts/c1"), ("DELETE", "/v1/contexts/c1"),
            ("PATCH", "/v1/contexts/c1/metadata"),
            ("GET", "/v1/contexts"), ("POST", "/v1/contexts"), ("POST", "/v1/contexts/c1/messages"),
            ("GET", "/v1/contexts/c1/messages"),
            ("GET", "/v1/contexts/c1/tail"), ("GET", "/v1/contexts/c1/context"),
            ("POST", "/v1/contexts/c1/compact"),
            ("GET", "/v1/contexts/c1/stream"), ("GET", "/v1/contexts/c1/export"),
            ("PUT", "/v1/contexts/c1/messages/1/pin"),
            ("GET", "/v1/policies"), ("PUT", "/v1/policies/p"), ("GET", "/v1/policies/p"),
            ("DELETE", "/v1/policies/p"),
        ):  # fmt: skip
            response = await api.call(method, path + "?purge_all=1")
            assert (response.status, response.field) == (400, "purge_all"), (
                method,
                path,
                response.json,
            )


async def test_an_invalid_idempotency_key_causes_400(node: Shared) -> None:
    data = msgspec.json.encode({"message": TEXT})
    for key in ("", " ", "a b", "x" * 257, "é"):
        response = await node.refused(data, headers={**JSON, "Idempotency-Key": key})
        assert response["details"]["field"] == "Idempotency-Key"


async def test_invalid_policies_and_configurations_are_rejected() -> None:
    async with http_api() as api:
        bodies: list[tuple[Any, str]] = [
            ({"token_budget": 0}, "token_budget"),
            ({"token_budget": 10_000_001}, "token_budget"),
            ({"token_budget": "8"}, "token_budget"),
            ({"trigger_ratio": 0}, "trigger_ratio"),
            ({"trigger_ratio": 1.01}, "trigger_ratio"),
            ({"target_ratio": 1}, "target_ratio"),
            ({"trigger_ratio": 0.5, "target_ratio": 0.5}, "target_ratio"),
            ({"policy": {}}, "policy"),
            ({"policy": {"strategy": "last_n", "ref": "x"}}, "policy"),
            ({"policy": {"ref": "x", "config": {}}}, "policy.config"),
            ({"policy": "last_n"}, "policy"),
            ({"policy": {"strategy": "last_n", "limit": 3}}, "policy.limit"),
            ({"metadata": 1}, "metadata"),
            ({"budget": 1}, "budget"),
        ]
        for body, field in bodies:
            response = await api.call("PUT", "/v1/contexts/c1", body)
            assert (response.status, response.field) == (400, field), response.json
        for body, field in (
            ({}, "strategy"),
            ({"strategy": ""}, "strategy"),
            ({"strategy": "x", "config": 1}, "config"),
        ):
            response = await api.call("PUT", "/v1/policies/p", body)
            assert (response.status, response.field) == (400, field), response.json
        assert (await api.get("/v1/contexts")).json["contexts"] == []
        assert (await api.get("/v1/policies")).json["policies"] == []
