"""S3 servers differ in the requests that they accept. None of them needs a variable."""

import asyncio

import pytest
from aiohttp import web

from context_node.jobs.backup.destination import open_destination
from support.compactors.endpoints import Asked, endpoint

DEMAND = (
    "<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is"
    " required for Put Object requests with Object Lock parameters</Message></Error>"
)
"""As Amazon S3 words it: apache/arrow-rs-object-store#190."""


@pytest.mark.parametrize("has_object_lock", [True, False])
def test_a_checksum_goes_only_to_a_bucket_that_demands_it(
    has_object_lock: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(asked: Asked) -> web.StreamResponse:
        if asked.path == "/bucket":  # the request that deletes many objects
            return web.Response(status=400, text="NotImplemented")
        if asked.raw and ("x-amz-checksum-sha256" in asked.headers) != has_object_lock:
            return web.Response(status=400, text=DEMAND if has_object_lock else "Unsupported")
        return web.Response(headers={"ETag": '"1"'})

    async def check() -> list[str]:
        async with endpoint(respond) as server:
            given = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "a secret key"}
            given["AWS_ENDPOINT_URL"] = server.url
            for name, value in given.items():
                monkeypatch.setenv(name, value)
            destination = open_destination("s3://bucket", given)
            for name in "a", "b":
                await destination.put(name, b"data")
            await destination.delete("a")
        return [asked.path.removeprefix("/bucket/") for asked in server.asked]

    assert asyncio.run(check()) == ["a"] * has_object_lock + ["a", "b", "a"]


@pytest.mark.parametrize(
    ("version", "status", "keeps"),
    [("", 403, False), ("7", 403, True), ("7", 404, False), ("", 400, False)],
    ids=["no right to versions", "the same with versioning", "generations", "no such feature"],
)
def test_versioning_is_found_out_although_a_version_cannot_be_read(
    version: str, status: int, keeps: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(asked: Asked) -> web.StreamResponse:
        if asked.raw:
            named = {"x-amz-version-id": version} if version else {}
            return web.Response(headers={"ETag": '"1"', **named})
        return web.Response(status=next(statuses))

    async def check() -> bool:
        async with endpoint(respond) as server:
            given = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "a secret key"}
            given["AWS_ENDPOINT_URL"] = server.url
            for name, value in given.items():
                monkeypatch.setenv(name, value)
            return await open_destination("s3://bucket", given).may_keep_versions()

    statuses = iter([204, status])
    assert asyncio.run(check()) == keeps
