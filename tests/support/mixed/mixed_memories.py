"""The operations of `mixed_operations` on the chats of two users and two tenants, which recall from
each other."""

from itertools import product
from typing import Any

from context_node.state.shard.sharing import is_profile
from support.mixed.mixed_operations import MARKER, OPERATIONS, Chats, Operation, quoted_contexts

TENANT = "acme:"


def tenant_of(context_id: str) -> str:
    return TENANT if context_id.startswith(TENANT) else ""


class UserChats(Chats):
    """The node must tell tenants by `tenant_of`."""

    policies = (
        {"strategy": "last_n", "recall": {"when": "always", "scope": "user"}},
        {"strategy": "semantic", "recall": {"when": "always", "scope": "user"}},
        {"strategy": "agent", "recall": {"when": "asked", "scope": "user"}},
        {"strategy": "manual", "recall": {"scope": "user"}},
        {"strategy": "last_n", "config": {"compress": "json"}},
    )
    quotes = profiles = 0
    """How often the checks have seen a block of each kind."""

    async def begin(self, seed: int, **settings: Any) -> None:
        await super().begin(seed, metadata={"user": "ana"}, **settings)
        for prefix in (TENANT, TENANT, ""):
            await self._open_chat(prefix, "ana", self.policies[0])
            await self.remember()

    async def step(self, seed: int) -> None:
        await super().step(seed)
        for context_id in self.ids:
            await self.check_quotes(context_id)
        await self.check_profiles()

    def operations(self) -> dict[Operation, int]:
        own = {UserChats.new_chat: 3, UserChats.purge: 2, UserChats.change_owner: 2}
        own |= {UserChats.remember: 6, UserChats.forget: 2}
        return {**OPERATIONS, Chats.talk: 15, **own}

    async def new_chat(self) -> None:
        prefix, user = self._random.choice(("", TENANT)), self._random.choice(("ana", "ana", "ben"))
        await self._open_chat(prefix, user, self._random.choice(self.policies))

    async def purge(self) -> None:
        if len(self.ids) > 3:
            await self._ask("DELETE", "?purge=true")
            self.ids.remove(self._id)
            self._id = self.ids[0]

    async def change_owner(self) -> None:
        changes = {"user": "ana", "memory": None}, {"user": "ben"}, {"memory": False}
        await self._ask("PATCH", "/metadata", {"metadata": self._random.choice(changes)})

    async def remember(self) -> None:
        """The entry repeats the markers of its question, and of the entries that it merges."""
        await self._append({"role": "user", "content": (text := self._text())})
        entries = await self._entries()
        old = self._random.sample(entries, min(len(entries), self._random.randint(0, 2)))
        merged = [each["text"] for each in old if len(old) > 1]
        markers = MARKER.findall(" ".join([text, *merged]))[:8]
        body = {"text": " ".join(markers), "replaces": [each["id"] for each in old]}
        response = await self.api.call("POST", f"/v1/profile?context={self._id}", body)
        assert response.status == 200 or b"Memory is off" in response.body, response.body

    async def forget(self) -> None:
        for entry in (await self._entries())[:1]:
            response = await self.api.call(
                "DELETE", f"/v1/profile/{entry['id']}?context={self._id}"
            )
            assert response.status in (204, 404) and entry not in await self._entries()
            for name in self.ids:
                page = await self.api.get(f"/v1/contexts/{name}/messages?branch=all&limit=1000")
                hidden = [each["seq"] for each in page.json["messages"] if each.get("hidden")]
                self.forgotten[name].update(hidden)

    async def check_profiles(self) -> None:
        """H8 and S6: each word of an entry is still in one of its sources, in its own tenant."""
        for prefix, user in product(("", TENANT), ("ana", "ben")):
            profile = await self.api.get(f"/v1/profile?metadata.user={user}&prefix={prefix}")
            for entry in profile.json["entries"]:
                said = ""
                for name, seq in map(dict.values, entry["sources"]):
                    assert name in self.ids and tenant_of(name) == prefix, "H8 or S6"
                    path = f"/v1/contexts/{name}/messages?branch=all&limit=1&from_seq={seq}"
                    said += str((await self.api.get(path)).json["messages"])
                assert all(marker in said for marker in entry["text"].split()), "H8"

    async def _entries(self) -> list[Any]:
        return list((await self.api.get(f"/v1/profile?context={self._id}")).json.get("entries", ()))

    async def check_quotes(self, context_id: str) -> None:
        """H8, S6 and W11: all that a window has of other contexts is there still, for this user."""
        path = f"/v1/contexts/{context_id}"
        own = (await self.api.get(path)).json["metadata"]
        for item in (await self.api.get(f"{path}/context")).json["messages"]:
            if not (quoted := quoted_contexts(item)):
                continue
            about, allowed = item["metadata"]["recalled"], set[str]()
            self.quotes += bool(about["question_seq"])
            self.profiles += not about["question_seq"]
            for source, seqs in {**quoted, context_id: about["seqs"]}.items():
                assert source in self.ids or is_profile(source)
                assert tenant_of(source) == tenant_of(context_id), "S6"
                metadata = (await self.api.get(f"/v1/contexts/{source}")).json["metadata"]
                assert metadata["user"] == own["user"], f"{context_id} quotes {source}"
                assert "memory" not in metadata | own, f"{context_id} quotes {source}"
                page = await self.api.get(f"/v1/contexts/{source}/messages?branch=all&limit=1000")
                for message in [page.json["messages"][seq - 1] for seq in seqs]:
                    assert message["parts"] and not message.get("hidden"), f"H8: {source}"
                    allowed.update(MARKER.findall(str(message)))
            assert set(MARKER.findall(str(item))) <= allowed, "H8"

    async def _erase(self, seq: int, markers: list[str]) -> None:
        """Also in all copies. Otherwise a chat could quote the message from a distant fork."""
        own = self._id
        for context_id in self.ids:
            self._id = context_id
            history = await self._history("all")
            if self._id == own or set(markers) & set(MARKER.findall(str(history[seq - 1 : seq]))):
                await super()._erase(seq, markers)
        self._id = own

    async def _open_chat(self, prefix: str, user: str, policy: Any) -> None:
        self._id = f"{prefix}chat-{next(self._numbers)}"
        self.ids.append(self._id)
        self.hidden[self._id], self.cleared[self._id] = set(), 0
        settings = {"policy": policy, "token_budget": 1_200, "metadata": {"user": user}}
        await self._ask("PUT", "", {"model": "gpt-5.2", **settings})
        await self._append({"role": "system", "content": f"Be brief. {self._marker()}"})
        await self.talk()
