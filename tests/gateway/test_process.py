"""The gateway as a process: its certificates, its proxy, and its end."""

import json
import signal
import ssl
import threading
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

from context_operator.credentials.certificates import issue, make_authority
from context_operator.resources.tls import Pair
from support.gateway.gateways import announced_url, running_gateway, user
from support.gateway.model_server import KEY, end, running_model, text
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, run_command, running_node, running_process

pytestmark = pytest.mark.slow

NOW = datetime.now(UTC)
OLD, NEW = make_authority("old", NOW), make_authority("new", NOW)


def certify(folder: Path, authority: Pair) -> None:
    pair = issue(authority, ["127.0.0.1"], NOW)
    (folder / "tls.key").write_text(pair.key)
    (folder / "tls.crt").write_text(pair.certificate)


@pytest.mark.full
def test_a_new_authority_needs_no_restart(tmp_path: Path) -> None:
    def ask(method: str, path: str, authority: Pair) -> httpx.Response:
        trust = ssl.create_default_context(cadata=authority.certificate)
        body, url = {"model": "chat", "input": "Hi"}, gateway.url.removesuffix("/v1") + path
        return httpx.request(method, url, json=body, verify=trust, trust_env=False, timeout=60)

    def store_problem() -> str:
        return ask("GET", "/health/dependencies", NEW).json()["store"] or ""

    certify(tmp_path, OLD)
    (trusted := tmp_path / "ca.crt").write_text(OLD.certificate)
    flags = f"--tls-cert-file={tmp_path}/tls.crt", f"--tls-key-file={tmp_path}/tls.key"
    with (
        running_node(tmp_path / "data", "--shards", "1", *flags) as node,
        running_model() as model,
        running_gateway(node.url, model.url, *flags, f"--ca-file={trusted}") as gateway,
    ):
        assert ask("POST", "/v1/responses", OLD).status_code == 200
        certify(tmp_path, NEW)
        wait_until(lambda: "does not trust" in store_problem(), "the report of the certificate")
        assert "contextstore_gateway_store_up 0" in ask("GET", "/metrics", NEW).text

        trusted.write_text(NEW.certificate)
        wait_until(lambda: not store_problem(), "a connection with the new authority")
        (tmp_path / "tls.crt").write_text("cut off")
        assert ask("POST", "/v1/responses", NEW).status_code == 200


@pytest.mark.parametrize("option", ["--tls-cert-file", "--ca-file"])
def test_invalid_tls_options_are_explained(option: str) -> None:
    done = run_command("gateway", "--upstream", "http://127.0.0.1:1", option, __file__)

    assert (done.returncode, b"Traceback" in done.stderr) == (2, False)


def test_answers_end_after_sigterm_and_those_that_take_too_long_fail(tmp_path: Path) -> None:
    soon, never = threading.Event(), threading.Event()
    with (
        running_node(tmp_path, "--shards", "1") as node,
        running_model() as model,
        running_gateway(node.url, model.url, "--drain-s", "5") as gateway,
    ):
        model.plays.extend([text("It"), wait, end()] for wait in (soon, never, never))
        chat = {"model": "chat", "messages": [user("Hi")], "stream": True}
        with (
            gateway.streaming("Short") as short,
            gateway.streaming("Long") as long,
            gateway.http.stream("POST", "/chat/completions", json=chat) as completion,
        ):
            gateway.running.send(signal.SIGTERM)
            soon.set()

            assert [*short][-1]["type"] == "response.completed"
            error, last = [*long][-2:]
            assert (error["code"], last["type"]) == ("shutting_down", "response.failed")
            assert b'"code":"shutting_down"' in completion.read()
        assert gateway.running.wait_end() == 0
        never.set()


@pytest.mark.parametrize("lists_limit", [False, True])
def test_the_json_log_points_out_a_server_that_names_no_limit(lists_limit: bool) -> None:
    with running_model(lists_limit=lists_limit) as model, running_gateway(None, model.url) as one:
        events = [json.loads(line)["event"] for line in one.running.errors]
    assert events == [*([] if lists_limit else ["model_limit_unknown"]), "gateway_started"]


def test_a_server_that_stops_naming_a_limit_is_pointed_out_once() -> None:
    """Like one that starts after the gateway, it gives no cause for a warning at first."""
    with running_model() as model, running_gateway(None, model.url) as one:
        model.lists_limit, log = False, one.running.errors
        assert [one.http.get("/models").status_code for _ in range(2)] == [200, 200]
        wait_until(lambda: "--context-tokens" in "".join(log), "the gateway warns")
    assert "".join(log).count("--context-tokens") == 1


def test_the_models_server_is_reached_through_the_proxy_of_the_environment() -> None:
    """A server of aiohttp takes the requests for a proxy as its own."""
    words = [*COMMAND, "gateway", "--port", "0", "--upstream", "http://model.invalid/v1"]
    with running_model() as model:
        variables = {"http_proxy": model.url.removesuffix("/v1"), "UPSTREAM_API_KEY": KEY}
        with running_process(words, ready=False, cwd=None, **variables) as running:
            listed = httpx.get(f"{announced_url(running)}/models", trust_env=False).json()

    assert listed["data"][0]["id"] == "chat"
