"""Files over HTTP: slow and broken uploads, ranges, caching, and no active content."""

import pytest

from context_node.http.handlers.media import byte_range
from context_node.http.middlewares import Deadlines
from contextstore import AsyncStore, NotFound
from support.files.stored_files import attach, content, digest, stored_bytes
from support.media import b64
from support.nodes.in_process import NodeLife, http_api


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("bytes=2-4", (2, 5)),
        ("bytes=2-", (2, 10)),
        ("bytes=-3", (7, 10)),
        ("bytes=-30", (0, 10)),
        ("bytes=5-99", (5, 10)),
        ("bytes=10-", (10, 10)),
        *((ignored, None) for ignored in ("", "bytes=-", "bytes=4-2", "bytes=0-1,3-4", "a=1-2")),
    ],
)
def test_a_range_is_read_as_rfc_9110_says(header: str, expected: tuple[int, int] | None) -> None:
    assert byte_range(header, 10) == expected


async def test_a_file_is_served_whole_in_ranges_and_not_again(node: NodeLife) -> None:
    photo = content(8)
    await attach(node, "a", photo)
    path = f"/v1/contexts/a/files/{digest(photo).hex()}"
    async with http_api(node.service) as api:
        whole, head = await api.get(path), await api.call("HEAD", path)
        part = await api.get(path, {"Range": "bytes=100000-300000"})
        beyond = await api.get(path, {"Range": f"bytes={len(photo)}-"})
        known = await api.get(path, {"If-None-Match": whole.headers["ETag"]})
        foreign = await api.get(path.replace("/a/", "/b/"))
        async with AsyncStore(api.server.url) as store:
            file = await store.context("a").file(path)
            with pytest.raises(NotFound):
                await store.context("a").file("0" * 64)

    assert (whole.body, file.content, file.media_type) == (photo, photo, "image/png")
    assert (head.body, head.headers["Content-Length"]) == (b"", str(len(photo)))
    assert (part.status, part.body) == (206, photo[100_000:300_001])
    assert part.headers["Content-Range"] == f"bytes 100000-300000/{len(photo)}"
    assert (beyond.error, known.status) == ("range_not_satisfiable", 304)
    assert foreign.error == "file_not_found"


async def test_a_file_is_never_served_as_active_content(node: NodeLife) -> None:
    async with http_api(node.service) as api:
        for media_type in ("text/html", "image/svg+xml", "text/javascript", "image/png\r\nA: b"):
            page = f"<script>alert('{media_type}')</script>".encode()
            await attach(node, "a", page, media_type=media_type)
            headers = (await api.get(f"/v1/contexts/a/files/{digest(page).hex()}")).headers

            assert headers["Content-Type"] == "application/octet-stream"
            assert headers["Content-Disposition"] == "attachment"
            assert headers["X-Content-Type-Options"] == "nosniff"
            assert headers["Content-Security-Policy"].startswith("sandbox;")


def upload_request(photo: bytes) -> bytes:
    image = f'{{"type":"image_url","image_url":{{"url":"data:image/png;base64,{b64(photo)}"}}}}'
    body = f'{{"message":{{"role":"user","content":[{image}]}}}}'
    return (
        "POST /v1/contexts/a/messages?create=true HTTP/1.1\r\nHost: localhost\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


async def test_a_broken_upload_leaves_nothing_and_a_slow_one_gets_more_time(
    node: NodeLife, monkeypatch: pytest.MonkeyPatch
) -> None:
    photo, renewals = content(9), []
    renew = Deadlines.renew
    monkeypatch.setattr(Deadlines, "renew", lambda self: renewals.append(renew(self)))
    async with http_api(node.service) as api:
        await api.send_and_close(upload_request(content())[:-1_000])
        assert (await api.raw(upload_request(photo))).startswith(b"HTTP/1.1 201")

    assert len(renewals) == 1 + 3  # a MiB of the body, and each step of the upload
    assert await stored_bytes(node) == len(photo)
