"""The app of apps.py in Python: `app.py FORMAT STORE_URL`. It reads and writes lines of JSON."""

import asyncio
import json
import sys

import anthropic
import openai

from contextstore import AsyncStore, Passage, Rejected, Store, Withdrawn

FORMAT, STORE_URL = sys.argv[1:]
TOOLS = [{"name": "pay", "description": "Pays.", "parameters": {"type": "object"}}]


def arguments(asked, seen):
    content = [{"type": "text", "text": asked["text"]}]
    if "image" in asked:
        content.append({"type": "image_url", "image_url": {"url": asked["image"]}})
    if "file_id" in asked:
        content.append(
            {"type": "document", "source": {"type": "file", "file_id": asked["file_id"]}}
        )

    def search(query):
        seen["query"] = query
        if asked.get("guard") == "question" or "Forbidden" in query:
            raise Rejected("We cannot help with that.")
        if "documents" in asked:
            count, words = asked["documents"]
            return [Passage("word " * words, title=f"Page {number}") for number in range(count)]
        return [] if asked.get("in_ask") else [Passage(**at) for at in asked.get("passages", ())]

    def guard(message):
        seen.setdefault("checked", []).append(message.text)
        if "Crash" in message.text:
            raise OSError("The moderation is down.")
        if "Forbidden" in message.text:
            raise Rejected("We cannot help with that.")

    options = {name: asked.get(name) for name in ("replaces", "regenerate", "name")}
    if asked.get("moderated"):
        options |= {"guard": guard} | ({} if asked.get("searching") else {"passages": None})
    question = {"id": asked["id"], "role": "user", "content": content}
    return question, {"format": FORMAT, "passages": search, **options}


def pay(asked, seen):
    seen["paid"] += 1
    if asked.get("objects") == "tool":
        raise Withdrawn("This answer was not fit to show.")
    return f"Receipt for {asked['text']}"


def settings(asked):
    return {name: asked[name] for name in ("model", "instructions", "budget") if name in asked}


def request_of(window, asked):
    """With `in_ask`, the passages come where the store would put them."""
    if asked.get("in_ask"):
        *earlier, question = window.messages
        found = {"type": "text", "text": "\n".join(each["text"] for each in asked["passages"])}
        content = question["content"]
        content = [{"type": "text", "text": content}] if isinstance(content, str) else content
        messages = [*earlier, {"role": "user", "content": [found, *content]}]
        return {**window.request, "messages": messages, "model": asked["model"]}
    return {**window.request, "model": asked["model"]}


def check(asked, text):
    if asked.get("guard") == "answer" and "nsa" in text:
        raise Withdrawn("This answer was not fit to show.")


def result(answer, seen, others):
    fields = {name: getattr(answer, name) for name in ("text", "ending", "token_budget", "hidden")}
    fields |= {"error": str(answer.error)} if isinstance(answer.error, Withdrawn) else {}
    return fields | seen | {"meanwhile": next(iter(others), None)}


def sends_another(asked, seen):
    return "meanwhile" in asked and not seen["paid"]


async def with_openai():
    client = openai.AsyncOpenAI(max_retries=0)

    async def send(store, asked):
        """Returns a coroutine that waits for the result."""
        seen, others = {"paid": 0}, []
        question, options = arguments(asked, seen)

        async def ask(window):
            said, request = "", request_of(window, asked)
            async for chunk in await client.chat.completions.create(stream=True, **request):
                yield chunk
                said += "".join(each.delta.content or "" for each in chunk.choices)
                check(asked, said)

        async def run_tool(call):
            if sends_another(asked, seen):
                others.append(await send(store, asked["meanwhile"]))
            if asked.get("stops"):
                await chat.stop()
            return pay(asked, seen)

        async def wait():
            answer = await reply.result()
            return result(answer, seen, [await each for each in others])

        chat = store.context(asked["chat"], tools=TOOLS, **settings(asked))
        reply = await chat.respond(question, ask, run_tool=run_tool, **options)
        return wait()

    async with AsyncStore(STORE_URL) as store:
        while line := await asyncio.to_thread(sys.stdin.readline):
            waiting = await send(store, json.loads(line))
            print(json.dumps(await waiting), flush=True)


def with_anthropic():
    client = anthropic.Anthropic(max_retries=0)

    def send(store, asked):
        """Returns a function that waits for the result."""
        seen, others = {"paid": 0}, []
        question, options = arguments(asked, seen)

        def ask(window):
            response = client.messages.create(max_tokens=2_000, **request_of(window, asked))
            check(asked, "".join(getattr(each, "text", "") for each in response.content))
            return response

        def run_tool(call):
            if sends_another(asked, seen):
                others.append(send(store, asked["meanwhile"]))
            if asked.get("stops"):
                chat.stop()
            return pay(asked, seen)

        chat = store.context(asked["chat"], tools=TOOLS, **settings(asked))
        reply = chat.respond(question, ask, run_tool=run_tool, **options)
        return lambda: result(reply.result(), seen, [wait() for wait in others])

    with Store(STORE_URL) as store:
        for line in sys.stdin:
            print(json.dumps(send(store, json.loads(line))()), flush=True)


if FORMAT == "openai":
    asyncio.run(with_openai())
else:
    with_anthropic()
