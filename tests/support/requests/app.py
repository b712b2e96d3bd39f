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

    def search(query):
        seen["query"] = query
        if asked.get("guard") == "question":
            raise Rejected("We cannot help with that.")
        return [] if asked.get("in_ask") else [Passage(**at) for at in asked.get("passages", ())]

    def pay(call):
        seen["paid"] += 1
        return f"Receipt for {asked['text']}"

    options = {name: asked.get(name) for name in ("replaces", "regenerate")}
    question = {"id": asked["id"], "role": "user", "content": content}
    return question, {**options, "format": FORMAT, "passages": search, "run_tool": pay}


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


def result(answer, seen):
    fields = {name: getattr(answer, name) for name in ("text", "ending", "token_budget", "hidden")}
    return json.dumps(fields | seen)


async def with_openai():
    client = openai.AsyncOpenAI(max_retries=0)
    async with AsyncStore(STORE_URL) as store:
        while line := await asyncio.to_thread(sys.stdin.readline):
            asked, seen = json.loads(line), {"paid": 0}

            async def ask(window, asked=asked):
                said, request = "", request_of(window, asked)
                async for chunk in await client.chat.completions.create(stream=True, **request):
                    yield chunk
                    said += "".join(each.delta.content or "" for each in chunk.choices)
                    check(asked, said)

            chat = store.context(asked["chat"], tools=TOOLS, **settings(asked))
            question, options = arguments(asked, seen)
            reply = await chat.respond(question, ask, **options)
            print(result(await reply.result(), seen), flush=True)


def with_anthropic():
    client = anthropic.Anthropic(max_retries=0)
    with Store(STORE_URL) as store:
        for line in sys.stdin:
            asked, seen = json.loads(line), {"paid": 0}

            def ask(window, asked=asked):
                response = client.messages.create(max_tokens=2_000, **request_of(window, asked))
                check(asked, "".join(getattr(each, "text", "") for each in response.content))
                return response

            chat = store.context(asked["chat"], tools=TOOLS, **settings(asked))
            question, options = arguments(asked, seen)
            print(result(chat.respond(question, ask, **options).result(), seen), flush=True)


if FORMAT == "openai":
    asyncio.run(with_openai())
else:
    with_anthropic()
