"""The chats of the gateway stay right where trees of responses meet conversations, whole histories,
two users, two keys, retries, tools, failures, erasures, compaction and a restore. So do those of
callers who share a key and name no user, while the store comes and goes."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from context_node.base.security.api_keys import Scope, create_key
from contextstore import Store
from support.gateway.gateways import Gateway, running_gateway
from support.gateway.mixed_callers import Callers
from support.gateway.mixed_chats import LIMIT, TENANTS, Chats
from support.gateway.model_server import Model, running_model
from support.machine.effort import seeds
from support.machine.ports import free_port
from support.nodes.processes import RunningNode, run_command, running_node


@contextmanager
def served(node: RunningNode, model: Model, key: str) -> Iterator[tuple[list[Gateway], Store]]:
    with (
        running_gateway(node.url, model.url) as first,
        running_gateway(node.url, model.url) as second,
        Store(node.url, key) as store,
    ):
        yield [first, second], store


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(5))
def test_w1_h8_the_model_gets_its_own_history_after_any_operation(tmp_path: Path, seed: int):
    backup, file = str(tmp_path / "backup"), tmp_path / "keys.jsonl"
    keys = {name: create_key(file, name, prefix=f"{name}:").plain for name in TENANTS}
    admin, secured = create_key(file, "admin", Scope).plain, ("--api-keys-file", str(file))
    with running_model(LIMIT) as model:
        chats = Chats(Random(seed), model, keys)
        with running_node(tmp_path / "old", "--shards", "2", *secured) as node:
            with served(node, model, admin) as (gateways, store):
                for _ in range(150):
                    chats.step(gateways, store)
                chats.check_stored(gateways[0], store)
            run_command(
                "backup", "create", backup, "--url", node.url, CONTEXTSTORE_API_KEY=admin
            ).check_returncode()

        with running_node(tmp_path / "new", "--shards", "3", *secured) as node:
            run_command(
                "backup", "restore", backup, "--url", node.url, CONTEXTSTORE_API_KEY=admin
            ).check_returncode()
            with served(node, model, admin) as (gateways, store):
                for _ in range(50):
                    chats.step(gateways, store)
                chats.check_stored(gateways[0], store)

    assert chats.trimmed and chats.erased


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(5))
def test_s8_callers_who_share_a_key_stay_apart_and_are_stored_once(tmp_path: Path, seed: int):
    random, port = Random(seed), str(free_port())
    url, options = f"http://127.0.0.1:{port}", ("--shards", "2", "--port", port)
    with running_model() as model, running_gateway(url, model.url) as first:
        callers = Callers(random, model)
        for _ in range(2):
            with running_gateway(url, model.url) as second:
                with running_node(tmp_path, *options):
                    callers.wait_for_recordings(first)
                    for _ in range(20):
                        for gateway in random.sample([first, second] * 2, 4):
                            callers.step(gateway, has_store=True)
                        callers.wait_for_recordings(first, second)
                for gateway in [first, second] * 3:
                    callers.step(gateway, has_store=False)
                second.running.process.kill()  # Its recordings are lost. Those of the first wait.
        with running_node(tmp_path, *options), Store(url) as store:
            for caller in callers.callers * 2:
                callers.wait_for_recordings(first)
                callers.take_turn(first, caller)
            callers.wait_for_recordings(first)
            callers.check_stored(store)

    assert callers.edits
