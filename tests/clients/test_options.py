"""Both clients take the original client's options, and refuse those that they do not know."""

import inspect
from functools import partial

import pytest

from contextstore import AsyncStore, Store
from support.clients.typescript_client import build_client, npm
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode

QUESTION = {"role": "user", "content": "Where is my order?"}


def test_the_original_options_reach_the_node(store: Store) -> None:
    store.context("original", budget=1_000, trigger=0.7, policy="manual").append(QUESTION)

    stored = store.request("GET", "/v1/contexts/original")
    assert (stored["token_budget"], stored["trigger_ratio"]) == (1_000, 0.7)
    assert stored["policy"]["strategy"] == "manual"


def test_two_different_triggers_are_refused(store: Store) -> None:
    with pytest.raises(TypeError, match="only one"):
        store.context("a", trigger=0.7, trigger_ratio=0.8)


def test_an_unknown_option_is_refused_with_the_nearest_name(store: Store) -> None:
    chat = store.context("misspelt")
    for wrong, right, call in [
        ("apiKey", "api_key", Store),
        ("triger", "trigger", partial(store.context, "a")),
        ("token_budget", "budget", chat.update),
        ("ifVersion", "if_version", partial(chat.append, QUESTION)),
        ("modle", "model", partial(chat.step, "openai", QUESTION)),
        ("newest", "newest_first", chat.history),
    ]:
        with pytest.raises(TypeError, match=f'"{wrong}". Did you mean "{right}"'):
            call(**{wrong: 1})
    assert not list(chat.history())


async def test_the_asynchronous_client_refuses_it_too(node: RunningNode) -> None:
    async with AsyncStore(node.url) as store:
        assert inspect.iscoroutinefunction(store.erase)
        with pytest.raises(TypeError, match='Did you mean "dry_run"'):
            await store.erase("a", dryrun=True)


@pytest.mark.slow
def test_the_options_compile_and_work_in_typescript(node: RunningNode) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    for command in ("tsc -p test", "node --test test/options.test.mjs"):
        result = npm("exec", "--", *command.split(), CONTEXTSTORE_URL=node.url)
        assert result.returncode == 0, result.stdout
