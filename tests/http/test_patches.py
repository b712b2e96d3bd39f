"""Patches of windows, and appends that return the window, over HTTP from a real node."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.base.config.settings import HttpLimits
from context_node.service.windows.rendering import RenderedWindow
from support.api.http_api import appended, text
from support.contexts.rendered_windows import patched
from support.nodes.in_process import http_api, node_api

WINDOW, MESSAGES = "/v1/contexts/c1/context?format=anthropic", "/v1/contexts/c1/messages"
STEP = {"message": text("And now?"), "window": {"format": "anthropic"}}
TOOLS = [{"name": "look", "description": "Looks. " * 200, "input_schema": {"type": "object"}}]


async def test_a_patch_has_only_what_is_new(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"instructions": "Be brief.", "tools": TOOLS})
        talk = [text(f"message {n}", ("user", "assistant")[n % 2]) for n in range(100)]
        await api.call("POST", MESSAGES, {"messages": talk})
        first = (await api.get(f"{WINDOW}&base=none")).json
        assert first["keep"] == {}
        for role in ("user", "assistant", "user"):
            await api.call("POST", MESSAGES, {"message": text("More.", role)})
            await api.get(WINDOW)

        patch, whole = await api.get(f"{WINDOW}&base={first['base']}"), await api.get(WINDOW)

        # The last old message has lost its cache mark.
        assert patch.json["keep"] == {"messages": 99, "system": True, "tools": True}
        assert len(patch.json["messages"]) == 4 and len(patch.body) < 1_000
        assert patched(first, patch.json) == whole.json
        known = {"If-None-Match": patch.headers["ETag"]}
        assert (await api.get(f"{WINDOW}&base={patch.json['base']}", known)).status == 304
        assert (await api.get(WINDOW, known)).status == 304


async def test_without_segments_a_patch_does_not_grow_with_the_gaps(tmp_path: Path) -> None:
    record = {"role": "assistant", "parts": [{"type": "data-record", "data": {}}]}
    turns = [text("Hi"), text("Hello", "assistant"), record] * 100
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{MESSAGES}?create=true", {"messages": turns})
        first = (await api.get(f"{WINDOW}&segments=false&base=none")).json
        read = {"format": "anthropic", "segments": False, "base": first["base"]}

        step = await api.call("POST", MESSAGES, {"messages": turns[:4], "window": read})

        whole = (await api.get(WINDOW)).json
        assert len(whole["segments"]) > 200 and len(whole["omitted"]) > 100
        assert "blank" in {each["code"] for each in whole["omitted"]}
        assert patched(first, step.json["window"]) == whole | {"segments": [], "omitted": []}
        assert len(step.body) < 1_500


async def test_a_base_that_names_nothing_in_the_window_gets_all_of_it(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 3)
        await api.call("PUT", "/v1/contexts/c2", {"instructions": "Be kind."})
        await api.append("c2", "Something else.")
        other = (await api.get("/v1/contexts/c2/context?format=anthropic&base=")).json["base"]
        own = (await api.get(f"{WINDOW}&base=none")).json["base"]
        whole = (await api.get(WINDOW)).json
        assert "keep" not in whole and "base" not in whole

        for base in (other, own[1:], own[::-1], "_" * 22, "A" * 22, "", "%C3%A4", "a", "=" * 1024):
            patch = (await api.get(f"{WINDOW}&base={base}")).json
            assert patch["keep"] == {} and patched({}, patch) == whole, base


async def test_an_append_returns_the_window_also_when_it_creates_or_is_repeated(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        body = {"messages": [text("Hi"), text("Hello", "assistant")], "window": STEP["window"]}
        key = {"Idempotency-Key": "k"}
        first = (await api.call("POST", f"{MESSAGES}?create=true", body, key)).json
        assert first.pop("window") == (await api.get(WINDOW)).json
        await api.append("c1")

        again = (await api.call("POST", f"{MESSAGES}?create=true", body, key)).json

        assert again.pop("window") == (await api.get(WINDOW)).json
        assert again == first and first["last_seq"] == 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "window",
    [{"format": "xml"}, {"budget_tokens": 0}, {"at_version": 1}, {"base": "a" * 5000}, "openai"],
)
async def test_an_append_with_invalid_options_for_its_window_appends_nothing(window: Any) -> None:
    async with http_api() as api:
        response = await api.call("POST", f"{MESSAGES}?create=true", {**STEP, "window": window})

        assert response.status == 400 and response.field.startswith("window")
        assert (await api.get("/v1/contexts/c1")).status == 404


@pytest.mark.sampled
@pytest.mark.parametrize("is_slow", [False, True])
async def test_an_append_succeeds_though_its_window_fails(
    is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write(*_: object) -> bool:
        if is_slow:
            await asyncio.Event().wait()
        raise RuntimeError("a bug")

    async with http_api(limits=HttpLimits(request_timeout_s=2.0)) as api:
        await api.append("c1")
        with monkeypatch.context() as changed:
            changed.setattr(RenderedWindow, "render", write)
            response = await api.call("POST", MESSAGES, STEP)

        assert (response.status, response.json["seq"]) == (201, 2)
        assert "window" not in response.json
        assert response.json["window_error"]["error"] == "unavailable"
        assert (await api.get(WINDOW)).json["last_seq"] == 2
