"""Media cost their measure at the rate of the model, never the length of their base64."""

import base64
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from context_windows.messages.media import MEDIA_TYPES
from context_windows.messages.shapes import compact
from context_windows.models.catalog import model_profile
from context_windows.tokens import (
    count_outputs,
    count_parts,
    count_text,
    rates,
)
from context_windows.tokens.media import MEDIA_TOKENS_MAX, image_size, pdf_pages
from support.media import b64, mp3, pdf, png, wav

O200K = "o200k_base"
PAGE_TOKENS, IMAGE_TOKENS = 3000, 765
"""Of a context without a model."""


def jpeg(width: int, height: int, preview: int = 0) -> str:
    app1 = b"\xff\xe1" + struct.pack(">H", preview + 2) + bytes(preview)
    table = b"\xff\xdb\x00\x05\x00\x01\x02"
    frame = b"\xff\xc2\x00\x11\x08" + struct.pack(">HH", height, width) + bytes(12)
    return b64(b"\xff\xd8" + app1 + table + b"\xff" + frame)


def gif(width: int, height: int) -> str:
    return b64(b"GIF89a" + struct.pack("<HH", width, height) + bytes(20))


def webp(kind: bytes, width: int, height: int) -> str:
    body = {
        b"VP8 ": bytes(4) + bytes(3) + b"\x9d\x01\x2a" + struct.pack("<HH", width, height),
        b"VP8L": bytes(4) + b"\x2f" + struct.pack("<I", (width - 1) | (height - 1) << 14),
        b"VP8X": bytes(8) + struct.pack("<I", width - 1)[:3] + struct.pack("<I", height - 1)[:3],
    }[kind]
    return b64(b"RIFF" + bytes(4) + b"WEBP" + kind + body + bytes(20))


IMAGES = {
    "png": png(1024, 600),
    "jpeg": jpeg(1024, 600, preview=60_000),
    "gif": gif(1024, 600),
    "webp lossy": webp(b"VP8 ", 1024, 600),
    "webp lossless": webp(b"VP8L", 1024, 600),
    "webp extended": webp(b"VP8X", 1024, 600),
}


def cost(part: dict[str, object], model: str = "") -> int:
    return count_parts(model_profile(model).tokenizer if model else O200K, [part], model)[0]


def file(mime: str, data: str) -> dict[str, object]:
    return {"type": "file", "mediaType": mime, "data": data}


def image_tokens(model: str, size: tuple[int, int], detail: str = "") -> int:
    return rates.image_tokens(model_profile(model).rates.image, size, detail)


@pytest.mark.parametrize("data", IMAGES.values(), ids=IMAGES)
def test_the_size_of_an_inline_image_is_read_from_its_header(data: str) -> None:
    assert image_size(base64.b64decode(data)) == (1024, 600)
    for_urls = data.replace("+", "-").replace("/", "_").rstrip("=")
    assert cost(file("image/*", for_urls), "claude-opus-4-5") == 820


FILES = {"image/png": png(64, 64), "application/pdf": pdf(3), "audio/mpeg": mp3(1),
         "audio/wav": wav(0.01)}  # fmt: skip


@pytest.mark.slow
@given(st.sampled_from(sorted(FILES)), st.integers(0, 400), st.binary(max_size=3))
def test_counting_a_damaged_file_never_raises(mime: str, position: int, junk: bytes) -> None:
    content = base64.b64decode(FILES[mime])
    for damaged in (
        content[:position] + junk + content[position + len(junk) :],
        content[:position],
    ):
        assert 0 <= cost(file(mime, b64(damaged))) <= MEDIA_TOKENS_MAX


@pytest.mark.parametrize(
    ("size", "tokens"),
    [
        ((1024, 1024), 765),  # OpenAI's own examples
        ((2048, 4096), 1105),
        ((512, 512), 255),
        ((513, 512), 425),
        ((1, 1), 255),
        ((2048, 768), 85 + 170 * 8),
        ((100_000, 1), 85 + 170 * 4),
    ],
)
def test_openai_counts_tiles(size: tuple[int, int], tokens: int) -> None:
    assert image_tokens("gpt-4o", size) == tokens
    assert image_tokens("gpt-4o", size, "low") == 85


@pytest.mark.parametrize(
    ("size", "tokens"),
    [
        ((200, 200), 54),
        ((1000, 1000), 1334),
        ((1092, 1092), 1590),
        ((8000, 8000), 1600),
    ],
)
def test_anthropic_counts_pixels(size: tuple[int, int], tokens: int) -> None:
    assert image_tokens("claude-opus-4-5", size) == tokens


@pytest.mark.parametrize(
    ("size", "tokens"), [((384, 384), 258), ((385, 10), 258), ((1024, 1024), 1032)]
)
def test_google_counts_tiles(size: tuple[int, int], tokens: int) -> None:
    assert image_tokens("gemini-2.5-pro", size) == tokens


@pytest.mark.parametrize(
    "part",
    [
        {"type": "image_url", "image_url": {"url": "data:image/png;base64," + png(1024, 1024)}},
        {"type": "image_url", "image_url": "data:image/png;base64," + png(1024, 1024)},
        {"type": "image", "image": png(1024, 1024), "mediaType": "image/png"},
        {"type": "image", "image": "https://example.org/cat.png", "width": 1024, "height": 1024},
        {"type": "image", "image": "https://example.org/cat.png"},
        {
            "type": "file",
            "mediaType": "image/png",
            "url": "data:image/png;base64," + png(1024, 1024),
        },
        {"type": "file", "mediaType": "image/png", "data": png(1024, 1024)},
        {"type": "input_image", "image_url": "data:image/png;base64," + png(1024, 1024)},
    ],
    ids=str,
)
def test_an_image_costs_the_same_in_every_format(part: dict[str, object]) -> None:
    assert cost(part) == 765


def test_the_length_of_base64_costs_nothing() -> None:
    small, large = png(800, 600), png(800, 600, padding=700_000)
    assert cost({"type": "image", "image": small}) == cost({"type": "image", "image": large})


def test_an_image_with_low_detail_costs_less() -> None:
    assert (
        cost(
            {
                "type": "image_url",
                "image_url": {"url": "https://example.org/a.png", "detail": "low"},
            }
        )
        == 85
    )


@pytest.mark.parametrize(
    "part",
    [
        {
            "type": "image",
            "source": {"type": "base64", "media_type": "image/png", "data": png(1000, 1000)},
        },
        {"type": "image", "image": png(1000, 1000), "providerOptions": {"anthropic": {}}},
    ],
    ids=["source", "providerOptions"],
)
def test_a_part_for_anthropic_is_counted_by_anthropics_formula(
    part: dict[str, object],
) -> None:
    assert cost(part) == 1334


def test_pages_of_a_pdf_are_counted() -> None:
    for part in (
        {"type": "file", "mediaType": "application/pdf", "data": pdf(2)},
        {
            "type": "file",
            "file": {"filename": "a.pdf", "file_data": "data:application/pdf;base64," + pdf(2)},
        },
        {
            "type": "document",
            "source": {"type": "base64", "media_type": "application/pdf", "data": pdf(2)},
        },
        {
            "type": "file",
            "mediaType": "application/pdf",
            "url": "https://example.org/a.pdf",
            "pages": 2,
        },
    ):
        assert cost(part) == 2 * PAGE_TOKENS
    assert (
        cost({"type": "file", "mediaType": "application/pdf", "url": "https://example.org/a"})
        == PAGE_TOKENS
    )


@pytest.mark.parametrize(
    "part",
    [
        {"type": "file", "mediaType": "text/plain", "data": b64("Guten Tag, Ärger".encode())},
        {
            "type": "file",
            "mediaType": "text/plain",
            "url": "data:text/plain,Guten%20Tag,%20%C3%84rger",
        },
        {
            "type": "document",
            "source": {"type": "text", "media_type": "text/plain", "data": "Guten Tag, Ärger"},
        },
    ],
    ids=["base64", "data URL", "source"],
)
def test_inline_text_files_cost_their_text(part: dict[str, object]) -> None:
    assert cost(part) == count_text(O200K, "Guten Tag, Ärger")


@pytest.mark.parametrize(
    ("model", "page_tokens"),
    [
        ("claude-opus-4-5", 3000),
        ("gpt-5.2", 1500),
        ("gemini-2.0-flash", 258),
        ("gemini-2.5-pro", 1290),
        ("gemini-3-pro", 1120),
    ],
)
def test_a_pdf_with_compressed_objects_costs_all_its_pages(model: str, page_tokens: int) -> None:
    assert b"/Page" not in base64.b64decode(pdf(111))
    assert cost(file("application/pdf", pdf(111)), model) == 111 * page_tokens


@pytest.mark.parametrize(
    ("model", "tokens"),
    [
        ("gpt-4o", 1105),
        ("gpt-5.2", 1844),
        ("gpt-5.5", 7107),
        ("claude-opus-4-5", 1600),
        ("claude-opus-4-7", 4784),
        ("gemini-3-pro", 1120),
        ("my-model", 4096),
    ],
)
def test_a_photo_costs_what_the_model_charges(model: str, tokens: int) -> None:
    assert cost(file("image/png", png(3008, 2000)), model) == tokens


@pytest.mark.parametrize(("model", "tokens"), [("gpt-audio", 600), ("gemini-3-pro", 1920)])
def test_a_minute_of_mp3_costs_a_minute_at_any_bit_rate(model: str, tokens: int) -> None:
    part = {"type": "input_audio", "input_audio": {"data": mp3(60), "format": "mp3"}}
    assert tokens <= cost(part, model) <= tokens + 2


def test_audio_costs_by_its_length() -> None:
    assert cost({"type": "input_audio", "input_audio": {"data": wav(3), "format": "wav"}}) == 30
    assert cost({"type": "audio", "url": "https://example.org/a.mp3", "duration_s": 2.05}) == 21
    assert cost({"type": "audio", "url": "https://example.org/a.mp3"}) == 600
    assert cost({"type": "audio", "data": wav(3), "providerOptions": {"google": {}}}) == 96


@pytest.mark.parametrize("stated", [0, 2**32 - 1])
def test_a_wav_from_a_stream_costs_its_real_length(stated: int) -> None:
    content = base64.b64decode(wav(3))
    streamed = content[:40] + struct.pack("<I", stated) + content[44:]
    assert 30 <= cost(file("audio/wav", b64(streamed))) <= 31


@pytest.mark.parametrize(
    ("mime", "start", "tokens"),
    [
        ("application/pdf", b"%PDF-1.7", 25 * 1120),
        ("audio/webm", b"\x1aE\xdf\xa3", 60 * 32),
        ("video/webm", b"\x1aE\xdf\xa3", 8 * 102),
    ],
)
def test_an_unreadable_file_is_estimated_from_its_size(
    mime: str, start: bytes, tokens: int
) -> None:
    assert cost(file(mime, b64(start.ljust(239_995, b"x") + b"%%EOF")), "gemini-3-pro") == tokens


def test_an_unreadable_pdf_of_short_pages_costs_a_page_for_each_stream() -> None:
    page = b"7 0 obj\n<</Length 2000>>\nstream\n" + bytes(2_000) + b"\nendstream\nendobj\n"
    content = b"%PDF-1.7\n" + page * 111
    assert cost(file("application/pdf", b64(content + b"%%EOF"))) == 111 * PAGE_TOKENS
    assert cost(file("application/pdf", b64(content))) < 20  # It is cut off: a model gets a note.


def test_reading_a_pdf_ends_at_the_limits_of_time_and_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert pdf_pages(base64.b64decode(pdf(7, padding=1_000))) == 7
    assert pdf_pages(base64.b64decode(pdf(7, padding=5_000_000))) is None
    monkeypatch.setattr("context_windows.tokens.media.READ_S", -1)
    assert pdf_pages(base64.b64decode(pdf(7))) is None


def test_files_in_the_parts_of_other_hosts_cost_no_base64() -> None:
    sound = {"url": f"data:audio/wav;base64,{wav(3)}"}
    assert cost({"type": "audio_url", "audio_url": sound}) == 30
    document = f"data:application/pdf;base64,{pdf(2)}"
    assert cost({"type": "document_url", "document_url": document}) == 2 * PAGE_TOKENS
    assert cost({"type": "video_url", "video_url": {"url": "https://example.org/a"}}) == 60 * 295


def test_unknown_files_have_the_default_cost() -> None:
    assert cost({"type": "file", "file": {"file_id": "file-123"}}) == PAGE_TOKENS
    assert cost({"type": "image"}) == IMAGE_TOKENS


def test_the_sizes_that_a_part_states_are_bounded() -> None:
    assert (
        cost({"type": "file", "mediaType": "application/pdf", "pages": 1_000_000})
        == MEDIA_TOKENS_MAX
    )
    odd: list[object] = [float("nan"), float("inf"), -5, True, "7", 10**30, None]
    for value in odd:
        assert cost({"type": "image", "width": value, "height": value}) == IMAGE_TOKENS


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**63 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=40),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=10), inner, max_size=4)
    ),
    max_leaves=12,
)
FIELDS = [
    "image",
    "image_url",
    "url",
    "data",
    "file",
    "source",
    "mediaType",
    "width",
    "height",
    "pages",
    "duration",
]


@pytest.mark.slow
@given(st.sampled_from(sorted(MEDIA_TYPES)), st.dictionaries(st.sampled_from(FIELDS), JSON))
def test_s1_no_media_part_makes_counting_fail(part_type: str, fields: dict[str, object]) -> None:
    """S1: the HTTP layer does not check media, so their fields may have any value."""
    assert 0 <= cost({**fields, "type": part_type}) <= MEDIA_TOKENS_MAX


@pytest.mark.parametrize(
    "wrap",
    [
        lambda items: {"type": "tool_result", "tool_use_id": "c", "content": items},
        lambda items: {"type": "tool_result", "tool_call_id": "c", "output": items},
        lambda items: {
            "type": "tool-result",
            "toolCallId": "c",
            "output": {"type": "content", "value": items},
        },
    ],
    ids=["content", "output", "output.value"],
)
def test_a_screenshot_in_a_tool_result_costs_an_image(wrap) -> None:  # type: ignore[no-untyped-def]
    note = {"type": "text", "text": "the page"}
    shot = {
        "type": "image",
        "source": {"type": "base64", "media_type": "image/png", "data": png(1000, 1000, 50_000)},
    }
    assert cost(wrap([note, shot])) == cost(wrap([note])) + 1334


@pytest.mark.parametrize(
    "image",
    [
        {"type": "image", "data": png(1024, 1024, 50_000), "mimeType": "image/png"},
        {"type": "image-data", "data": png(1024, 1024, 50_000), "mediaType": "image/png"},
        {"type": "resource", "resource": {"mimeType": "image/png", "blob": png(1024, 1024, 9_000)}},
    ],
    ids=["MCP", "AI SDK", "MCP resource"],
)
def test_an_image_deep_in_a_tools_output_costs_an_image(image: dict[str, object]) -> None:
    output = {"pages": [{"url": "https://example.com", "shots": [image]}]}
    assert 765 < cost({"type": "tool_result", "tool_call_id": "c", "output": output}) < 830
    part = {"type": "tool-browse", "toolCallId": "c", "state": "output-available", "output": output}
    assert 765 < count_outputs(O200K, [part])[0] < 830


def test_a_list_of_files_in_a_tools_output_is_text() -> None:
    output = [{"type": "file", "name": "a.txt", "url": "https://example.com/a.txt"}]
    part = {"type": "tool_result", "tool_call_id": "c", "output": output}
    texts = compact({**part, "output": ""}), compact(output)
    assert cost(part) == sum(count_text(O200K, text) for text in texts)
