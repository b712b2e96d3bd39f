"""A newcomer's first wrong requests are told what to send instead."""

from pathlib import Path

from support.nodes.in_process import http_api, life

CHAT = "/v1/contexts/c"
MESSAGE = {"role": "user", "content": "Hi"}
MISTAKES = [
    ("POST", f"{CHAT}/messages", MESSAGE, '{"message": {"role"'),
    ("POST", f"{CHAT}/messages", {"message": MESSAGE, "budget": 9}, '{"settings": {"token_budget"'),
    ("POST", f"{CHAT}/messages", {"settings": {"budget": 9}}, "Did you mean token_budget?"),
    ("PUT", CHAT, {"budget": 900}, "Did you mean token_budget?"),
    ("PUT", CHAT, {"tokenBudget": 900}, "Did you mean token_budget?"),
    ("GET", f"{CHAT}/context?budget=900", None, "Did you mean budget_tokens?"),
    ("PUT", CHAT, {"title": "Trip"}, '{"metadata": {"title"'),
    ("PATCH", f"{CHAT}/metadata", {"title": "Trip"}, '{"metadata": {"title"'),
    ("GET", "/v1/contexts?team=red", None, "metadata.team=VALUE"),
    ("GET", f"{CHAT}/window", None, "GET /v1/contexts/{id}/context"),
    ("GET", "/v1/contexts?order=newest", None, "-last_message_at"),
    ("GET", f"{CHAT}/tail?branch=main", None, "must be one of active, all, visible"),
    ("PUT", CHAT, {"policy": {"recall": {"when": "often"}}}, "always"),
]


async def test_an_error_names_the_remedy(tmp_path: Path) -> None:
    await (one := life(tmp_path, shards=1)).start()
    try:
        async with http_api(one.service) as api:
            for method, path, body, remedy in MISTAKES:
                assert remedy in (await api.call(method, path, body)).json["message"]
    finally:
        await one.stop()
