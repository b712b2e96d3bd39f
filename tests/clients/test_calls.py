"""The calls of the Python client against a real node."""

import ast
import asyncio
import itertools
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

import contextstore
from contextstore import Context, Store
from contextstore.core.errors import parse_error
from support.nodes.processes import RunningNode

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tools"))
QUESTION = {"role": "user", "content": "Where is my order?"}
ANSWER = {"role": "assistant", "content": "On its way."}


def test_a_context_begins_with_its_first_message(chat: Context) -> None:
    assert list(chat.history()) == [] == chat.page().messages
    with pytest.raises(contextstore.NotFound):
        chat.window("openai")

    assert chat.append(QUESTION).seq == 1
    both = chat.append(ANSWER, QUESTION)

    assert (both.first_seq, both.seq, both.version) == (2, 3, 2)
    assert [message["seq"] for message in chat.history()] == [1, 2, 3]
    assert chat.info().last_seq == 3


def test_a_search_takes_any_text_and_names_contexts_without_the_prefix(node: RunningNode) -> None:
    with Store(node.url, prefix="searcher:") as store:
        chat = store.context("chat", metadata={"user": 7})
        assert chat.search("order") == []
        chat.append(QUESTION, ANSWER)

        (result,) = chat.search("\ud83d" + "語 " * 50_000 + '"orders"')
        results = store.search("order", metadata={"user": 7})

        assert (result.context_id, result.seq, result.highlights) == ("chat", 1, [(12, 17)])
        assert [each.context_id for each in results] == ["chat"] and results.complete
        assert store.search("order", metadata={"user": 8}) == []


def test_a_window_is_the_arguments_of_the_sdks_call(chat: Context) -> None:
    chat.append({"role": "system", "content": "Be brief."}, QUESTION)
    windows = {
        format: chat.window(format).request
        for format in ("openai", "openai-responses", "anthropic", "gemini", "bedrock", "langchain")
    }
    assert windows["openai"] == {"messages": [{"role": "system", "content": "Be brief."}, QUESTION]}
    assert {format: set(window) for format, window in windows.items()} == {
        "openai": {"messages"},
        "openai-responses": {"input"},
        "anthropic": {"system", "messages"},
        "gemini": {"contents", "config"},
        "bedrock": {"system", "messages"},
        "langchain": {"messages"},
    }
    assert windows["gemini"]["config"]["system_instruction"]["parts"][0]["text"] == "Be brief."
    window = chat.window("openai")
    assert (window.version, window.ends_with, window.over_budget) == (1, "user", False)


def test_instructions_and_tools_are_among_the_arguments(store: Store, chat: Context) -> None:
    tools = [{"name": "ping", "input_schema": {"type": "object"}}]
    chat = store.context(chat.id, instructions="Be brief.", tools=tuple(tools))
    chat.append(QUESTION)
    assert chat.window("anthropic").request["tools"] == tools == chat.info().tools
    assert set(chat.window("openai").request) == {"messages", "tools"}
    assert set(chat.window("openai-responses").request) == {"instructions", "input", "tools"}
    assert set(chat.window("bedrock").request) == {"system", "messages", "toolConfig"}
    assert set(chat.window("gemini").request) == {"contents", "config"}
    assert set(chat.window("gemini").request["config"]) == {"system_instruction", "tools"}

    assert chat.update(instructions="Be kind.").version == 2
    assert chat.update(instructions="Be kind.", tools=tools).version == 2
    assert chat.update(tools=None).instructions == "Be kind."
    assert set(chat.window("openai").request) == {"messages"}


def test_boto3_gives_and_gets_bytes(chat: Context) -> None:
    photo = {"image": {"format": "png", "source": {"bytes": b"\x89PNG\r\n\x1a\n\xff\xfe"}}}
    asked = {"role": "user", "content": [{"text": "What is it?"}, photo]}
    call = {"toolUse": {"toolUseId": "a", "name": "send", "input": {"bytes": "AAAA"}}}
    thought = {"reasoningContent": {"redactedContent": b"\xff"}}
    answer = {"role": "assistant", "content": [thought, call]}

    chat.append(asked, {"output": {"message": answer}, "stopReason": "tool_use", "usage": {}})

    assert chat.window("bedrock").request == {"system": [], "messages": [asked, answer]}
    assert list(chat.history("bedrock")) == [asked, answer]
    assert next(chat.follow(format="bedrock")) == asked


def test_an_answer_has_the_role_of_an_assistant(chat: Context) -> None:
    """OpenAI's SDK joins the roles of all chunks. Ollama names it in each."""
    said = {"role": "assistantassistant", "content": "On its way."}
    chat.append({"object": "chat.completion", "choices": [{"message": said}]})
    assert [message["role"] for message in chat.history()] == ["assistant"]


def test_an_answer_without_a_word_ends_a_turn(chat: Context) -> None:
    """As Gemini gives it when all tokens went into its thoughts."""
    turn = chat.turn({**QUESTION, "id": "m1"})
    turn.append({"candidates": [{"content": {"role": "model", "parts": None}}]})
    assert turn.answer == ""


def test_the_calls_that_geminis_sdk_has_run_itself_are_appended(chat: Context) -> None:
    question = {"role": "user", "parts": [{"text": "Is it warm?"}]}
    call = {"role": "model", "parts": [{"function_call": {"name": "weather", "args": {}}}]}
    result = {"role": "user", "parts": [{"function_response": {"name": "weather", "response": {}}}]}
    answer = {"candidates": [{"content": {"role": "model", "parts": [{"text": "Yes."}]}}]}
    chat.append(question, answer | {"automatic_function_calling_history": [question, call, result]})
    assert [*chat.history("gemini")][:-1] == [question, call, result]


def test_a_list_of_results_may_be_empty(chat: Context) -> None:
    assert chat.append(QUESTION, []).seq == 1
    with pytest.raises(TypeError, match="no message"):
        chat.append([], [])


def test_a_stream_is_no_answer(chat: Context) -> None:
    with pytest.raises(TypeError, match="Read the stream"):
        chat.append(iter([ANSWER]))
    answer = asyncio.sleep(0, ANSWER)
    with pytest.raises(TypeError, match="Await the message"):
        chat.append(answer)
    answer.close()


def test_bytes_are_stored_as_base64(chat: Context) -> None:
    image = {"type": "file", "mediaType": "image/png", "data": b"\x89PNG"}
    chat.append({"role": "user", "parts": [image]})
    assert next(chat.history())["parts"][0]["data"] == "iVBORw=="


def test_settings_are_sent_when_they_differ(store: Store, node: RunningNode) -> None:
    first = store.context("settings", budget=3_000, metadata={"user": "42"})
    first.append(QUESTION)
    first.update(metadata={"user": "42", "topic": "orders"})

    with Store(node.url) as later:
        changed = later.context("settings", budget=5_000, metadata={"topic": "new", "app": "shop"})
        assert changed.window("openai").token_budget == 5_000
        assert changed.info().metadata == {"user": "42", "topic": "orders", "app": "shop"}

    first.delete(purge=True)
    first.append(QUESTION)
    assert (first.info().token_budget, first.info().last_seq) == (3_000, 1)


@pytest.mark.parametrize("settings", [{}, {"metadata": {"user": "42"}}])
def test_an_answer_does_not_bring_back_a_purged_context(store: Store, settings: Any) -> None:
    chat = store.context(f"purged-{len(settings)}", **settings)
    window = chat.step("openai", QUESTION)
    chat.delete(purge=True)

    with pytest.raises(contextstore.NotFound):
        chat.append(ANSWER, window=window)
    with pytest.raises(contextstore.NotFound):
        chat.info()


def test_an_answer_without_a_window_does_not_bring_back_an_erased_context(store: Store) -> None:
    chat = store.context("erased-without-window")
    chat.append(QUESTION)
    store.erase(chat.id)

    with pytest.raises(contextstore.NotFound):
        chat.append(ANSWER)
    assert store.context(chat.id).append(ANSWER).seq == 1, "A chat may begin with a greeting."


@pytest.mark.parametrize("way", ["fork", "update"])
def test_a_context_that_is_created_again_gets_its_settings_again(store: Store, way: str) -> None:
    id = f"again-by-{way}"
    chat, source = store.context(id, budget=3_000), store.context("source-of-again")
    chat.append(QUESTION)
    source.append(QUESTION)
    store.erase(id)

    source.fork(0, id=id) if way == "fork" else store.context(id).update()
    store.context(id).append(QUESTION)  # Another thread gets the first seq.
    chat.append({"role": "user", "content": "And now?"})

    assert store.context(id).info().token_budget == 3_000


def test_the_trigger_decides_when_a_window_is_compacted(store: Store) -> None:
    chat = store.context("trigger", budget=1_000, trigger=0.2, policy={"strategy": "manual"})
    chat.append({"role": "user", "content": "word " * 300}, ANSWER, QUESTION)
    assert chat.window("openai").needs_compaction
    chat.update(trigger=0.9)
    assert not chat.window("openai").needs_compaction


def test_a_model_brings_its_budget(store: Store, node: RunningNode) -> None:
    store.context("model", model="gpt-5.2").append(QUESTION)
    large = store.context("model").info().token_budget
    assert large > 100_000
    with Store(node.url) as later:
        both = later.context("model", model="claude-opus-4-5", budget=4_000)
        window = both.window("anthropic")
        assert window.token_budget == 4_000
        for _ in range(2):  # One report alone may be an outlier.
            both.report_usage({"input_tokens": 900}, window)
        assert both.window("anthropic").used_tokens == 900


def test_settings_do_not_restore_a_deleted_context(store: Store, node: RunningNode) -> None:
    store.context("deleted", budget=3_000).append(QUESTION)
    store.context("deleted").delete()
    with Store(node.url) as later, pytest.raises(contextstore.Deleted, match=r"restore\(\)"):
        later.context("deleted", budget=4_000).append(QUESTION)
    store.context("deleted").restore()
    assert store.context("deleted").append(QUESTION).seq == 2


def test_a_late_update_brings_no_chat_back(store: Store) -> None:
    chat = store.context("late-title", metadata={"user": "ada"})
    assert chat.update().metadata == {"user": "ada"}
    chat.delete()
    for settings in {"metadata": {"title": "Late"}}, {"budget": 900}, {}:
        with pytest.raises(contextstore.Deleted):
            chat.update(**settings)
    chat.delete(purge=True)
    for call in (
        lambda: chat.update(budget=900, metadata={"title": "Late"}),
        chat.restore,
        chat.info,
    ):
        with pytest.raises(contextstore.NotFound):
            call()


def test_history_pages_in_both_directions(chat: Context) -> None:
    chat.append([{"role": "user", "content": str(number)} for number in range(1, 1_000)])
    chat.append(ANSWER)
    seqs = [message["seq"] for message in chat.history()]
    assert seqs == list(range(1, 1_001))
    assert [message["seq"] for message in chat.history(newest_first=True)] == seqs[::-1]

    newest = chat.page(limit=10)
    older = chat.page(before_seq=newest.previous, limit=10)
    assert [message["seq"] for message in (*older.messages, *newest.messages)] == seqs[-20:]
    assert (newest.next, older.next) == (None, 990)


def test_a_summary_replaces_a_range_and_a_pin_stays(chat: Context) -> None:
    chat.append(QUESTION, ANSWER, QUESTION, ANSWER)
    chat.pin(2)
    summary = {"role": "user", "content": "Asked twice."}
    version = chat.compact(summary, covers=(3, 4))
    window = chat.window("openai", if_version=version)
    assert "Asked twice." in str(window.messages)
    assert "Asked twice." not in str(chat.window("openai", at_version=1).messages)
    explained = chat.window("openai", explain=True).explanation
    assert [each["state"] for each in explained] == ["here", "summarized"]
    with pytest.raises(contextstore.Conflict) as conflict:
        chat.compact({"role": "user", "content": "Late."}, if_version=1)
    assert conflict.value.version == version
    assert chat.unpin(2) == version + 1


def test_a_fork_begins_with_the_history_and_goes_its_own_way(chat: Context) -> None:
    chat.append(QUESTION, ANSWER)
    fork = chat.fork(1, metadata={"branch": 2})
    assert fork.append({"role": "assistant", "content": "Another answer."}).seq == 2
    assert [message["seq"] for message in fork.history()] == [1, 2]
    assert fork.info().metadata == {"branch": 2, "forked_from": chat.id, "forked_at_seq": 1}
    assert "Another answer." not in str(list(chat.history()))


def test_a_policy_is_tried_before_it_is_used(chat: Context) -> None:
    chat.append(QUESTION, ANSWER, QUESTION, ANSWER)
    preview = chat.preview_policy({"strategy": "last_n", "config": {"limit": 2}})
    assert (preview.from_seq, preview.last_seq) == (1, 4)
    assert (preview.before["leaves"], preview.before["rewrites"]) == ([], 0)
    assert preview.after["leaves"] and preview.after["rewrites"]
    assert chat.info().policy["config"] == {}


def test_contexts_are_listed_by_prefix_and_metadata(store: Store) -> None:
    for number in range(3):
        store.context(f"list-{number}", metadata={"even": number % 2 == 0}).append(QUESTION)
    assert [each.id for each in store.list("list-")] == ["list-0", "list-1", "list-2"]
    assert [each.id for each in store.list("list-", metadata={"even": True})] == [
        "list-0",
        "list-2",
    ]
    newest = [each.id for each in store.list("list-", newest_first=True)]
    assert newest == ["list-2", "list-1", "list-0"]
    page = store.list_page("list-", newest_first=True, limit=2)
    rest = store.list_page("list-", newest_first=True, cursor=page.next_cursor)
    assert ([each.id for each in rest.contexts], rest.next_cursor) == (["list-0"], None)
    assert rest.contexts[0].preview == QUESTION["content"]


def test_forks_are_listed_with_their_source(node: RunningNode) -> None:
    with Store(node.url, prefix="acme:") as store:
        source = store.context("source")
        source.append(QUESTION, ANSWER)
        fork = source.fork(seq=1, id="copy")
        (found,) = store.list(metadata={"forked_from": "acme:source"})
        assert (found.id, found.metadata["forked_at_seq"]) == (fork.id, 1) and fork.id == "copy"
        erased = source.erase_message(1)
        assert (erased.forks, erased.forks_complete) == (["copy"], True)


def test_any_id_is_one_context(store: Store) -> None:
    for id in ("a..b", "a:b", "~x@y"):
        context = store.context(id)
        context.append(QUESTION)
        assert context.info().id == id


def test_errors_say_what_is_wrong(chat: Context, store: Store) -> None:
    with pytest.raises(contextstore.InvalidRequest) as invalid:
        chat.append({"role": "user", "content": [{"type": "tool_call"}]})
    assert invalid.value.details["field"] == "message.content[0].type"
    with pytest.raises(contextstore.TooLarge):
        chat.append({"role": "user", "content": "x" * (2 << 20)})
    chat.append({**QUESTION, "id": "m1"})
    with pytest.raises(contextstore.Conflict) as conflict:
        chat.append({**ANSWER, "id": "m1"})
    assert conflict.value.seq == 1
    with pytest.raises(contextstore.InvalidRequest, match="special meaning"):
        store.context("..").append(QUESTION)
    with pytest.raises(ValueError, match="URL of a node"):
        Store("localhost:4000")
    with pytest.raises(ValueError, match="Give an api_key"):
        Store("http://me:secret@localhost:4000")


def test_a_wrong_url_is_no_missing_context(node: RunningNode) -> None:
    with Store(f"{node.url}/elsewhere") as store:
        for call in (store.context("x").delete, store.context("x").page):
            with pytest.raises(contextstore.InvalidRequest, match="Give its URL"):
                call()


def test_an_id_is_a_text(store: Store) -> None:
    """Otherwise `None` would be one context for everybody."""
    for id in (None, 42, ""):
        with pytest.raises(ValueError, match="id of a context"):
            store.context(id)  # type: ignore[arg-type]


def test_a_rejected_key_says_where_it_comes_from() -> None:
    body = b'{"error": "unauthenticated", "message": "Send a header.", "details": {}}'
    error = parse_error(401, body, "")
    assert isinstance(error, contextstore.AccessDenied) and "CONTEXTSTORE_API_KEY" in error.message


@pytest.mark.slow
def test_windows_of_a_surprising_size_are_logged(
    store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    for number in range(2):
        store.context(f"misspelt-{number}", model="gtp-5").step("openai", QUESTION)
    store.context("well-spelt", model="gpt-5").step("openai", QUESTION)
    store.context("self-hosted", model="my-qwen", budget=4_000).step("openai", QUESTION)
    tight = store.context("tight", budget=20)
    tight.append({"role": "user", "content": "word " * 50})
    assert tight.window("openai").over_budget
    unknown, self_hosted, large = [record.getMessage() for record in caplog.records]
    assert "server's own limit" in self_hosted
    assert "'gtp-5'" in unknown and "give the context a budget" in unknown
    assert "tight has 55 tokens, but a budget of 20 (newest_unit)" in large


def test_an_alias_names_its_family(store: Store) -> None:
    chat = store.context("aliased", model="chat-prod", model_family="gpt-4o")
    chat.append([QUESTION, QUESTION])

    assert chat.info().token_budget == 111_616
    assert len(chat.window("openai").messages) == 2
    assert len(chat.window("openai", model="local", model_family="gemma3").messages) == 1


def test_a_key_may_end_with_a_line_break(node: RunningNode) -> None:
    with Store(node.url, "key-1\n", retry_s=0.0) as store:
        assert store.context("x").page().messages == []
    with pytest.raises(ValueError, match="API key"):
        Store(node.url, "key…1")


def test_the_asynchronous_client_has_the_same_calls(node: RunningNode) -> None:
    async def converse() -> None:
        async with contextstore.AsyncStore(node.url) as store:
            chat = store.context("async", budget=3_000)
            turn = await chat.turn({**QUESTION, "id": "m1"})
            while turn.answer is None:
                await turn.append(ANSWER)
            assert turn.answer == "On its way."
            assert len((await chat.window("openai")).messages) == 2
            assert [message["seq"] async for message in chat.history()] == [1, 2]
            follow = chat.follow()
            assert [(await anext(follow))["seq"] for _ in range(2)] == [1, 2]
            await follow.aclose()
            assert [each.id async for each in store.list("async")] == ["async"]

    asyncio.run(converse())


def test_the_proxy_of_the_environment_is_used(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", node.url)  # A node also takes requests in a proxy's form.
    monkeypatch.setenv("no_proxy", "elsewhere")

    async def page() -> contextstore.Page:
        async with contextstore.AsyncStore("http://127.0.0.1:1", retry_s=0) as store:
            return await store.context("proxied").page()

    with Store("http://127.0.0.1:1", retry_s=0) as store:
        store.context("proxied").append({"role": "user", "content": "Hello"})
    assert asyncio.run(page()).last_seq == 1


LOOPS = """
import asyncio, sys
from contextstore import AsyncStore

store = AsyncStore(sys.argv[1])
for _ in range(3):
    asyncio.run(store.context("loops").page())
"""
FORKS = """
import os, sys
from contextstore import Store

store = Store(sys.argv[1])
for name in "abcd":
    store.context(name).append({"role": "user", "content": name})
processes = []
for name in "abcd":
    if not (process := os.fork()):
        texts = {next(store.context(name).history())["parts"][0]["text"] for _ in range(100)}
        os._exit(texts != {name})
    processes.append(process)
sys.exit(any([os.waitpid(process, 0)[1] for process in processes]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [LOOPS, FORKS])
def test_a_store_may_be_shared_by_event_loops_and_forks(program: str, node: RunningNode) -> None:
    """Each has its own connections, and gets only its own responses."""
    subprocess.run([sys.executable, "-c", program, node.url], check=True, timeout=60)


FORK_IN_CACHE = """
import os, signal, sys, threading
from contextstore.core.windows import WindowCache

cache = WindowCache(1000)
thread = threading.Thread(target=cache._lock.acquire)
thread.start()
thread.join()
if not (process := os.fork()):
    signal.alarm(30)
    cache.forget("/v1/contexts/a")
    os._exit(0)
sys.exit(os.waitpid(process, 0)[1] != 0)
"""


@pytest.mark.slow
def test_a_child_can_use_a_window_cache_that_another_thread_had_locked_at_the_fork() -> None:
    subprocess.run([sys.executable, "-c", FORK_IN_CACHE], check=True, timeout=60)


@pytest.mark.slow
def test_the_synchronous_client_is_made_from_the_asynchronous_one() -> None:
    from make_sync_client import SOURCE, TARGET, sync_client

    source = SOURCE.read_text("utf-8")
    assert TARGET.read_text("utf-8") == sync_client(source), "run tools/make_sync_client.py"
    assert (contextstore.store.__doc__ or "").startswith("The synchronous client")
    with pytest.raises(SystemExit, match="no match for import anyio"):
        sync_client(source.replace("import anyio\n", ""))


def test_the_clients_have_the_constants_of_the_library_and_the_node() -> None:
    from make_client_constants import generated_files

    for path, content in generated_files().items():
        assert path.read_text("utf-8") == content, "run make generate"


@pytest.mark.slow
def test_the_client_imports_only_what_it_installs() -> None:
    """It works without the server's packages, and without any SDK."""
    package = ROOT / "clients/python/contextstore"
    sources = [*package.glob("*.py"), *package.glob("core/*.py")]
    sources.remove(package / "core/aiohttp_transport.py")  # Only for an app that has aiohttp.
    sources.remove(package / "core/tracing.py")  # Only for one that has imported OpenTelemetry.
    trees = itertools.chain.from_iterable(ast.walk(ast.parse(each.read_text())) for each in sources)
    roots = set()
    for statement in trees:
        if isinstance(statement, ast.Import):
            roots |= {name.name.split(".")[0] for name in statement.names}
        elif isinstance(statement, ast.ImportFrom) and statement.module:
            roots.add(statement.module.split(".")[0])
    project = tomllib.loads((package.parent / "pyproject.toml").read_text())["project"]
    installed = {each.partition(">")[0].replace("-", "_") for each in project["dependencies"]}
    assert roots - sys.stdlib_module_names == {"contextstore", *installed}
