"""Tenants may give their accounts and users the same names."""

from pathlib import Path
from typing import Any

from context_node.base.security.api_keys import KeyRing, create_key
from context_node.base.security.key_format import Scope
from support.api.account_calls import EVER, limit, question
from support.nodes.in_process import served


async def test_a_tenant_sees_spends_and_erases_only_its_own(tmp_path: Path) -> None:
    file, both = tmp_path / "keys", (Scope.READ, Scope.WRITE)
    keys = {
        at: create_key(file, f"key{at[:1]}", scopes=both, prefix=at).plain
        for at in ("a:", "b:", "")
    }
    async with served(tmp_path / "data", keyring=KeyRing(file)) as one:

        async def post(tenant: str, path: str, **body: Any) -> Any:
            return await one.api.call(
                "POST", f"/v1{path}", body, {"Authorization": f"Bearer {keys[tenant]}"}
            )

        async def rows(tenant: str, by: str, **body: Any) -> list[tuple[str | None, str]]:
            told = await post(tenant, "/accounts/usage", since=EVER, by=by, **body)
            return [(row.get("prefix"), row["name"]) for row in told.json["rows"]]

        terms = {"message": question("q"), "account": "acme", "limits": [limit(answers=1)]}
        statuses = [
            (await post(tenant, f"/contexts/{id}/turns?create=true&user=ann", **terms)).status
            for tenant, id in (("a:", "a:1"), ("b:", "b:1"), ("", "a:2"))
        ]
        assert statuses == [200, 200, 403]
        assert (
            await rows("a:", "account")
            == await rows("", "account", prefix="a:")
            == [(None, "acme")]
        )
        assert await rows("", "user") == [("a:", "ann"), ("b:", "ann")]
        assert (await post("a:", "/accounts/usage", since=EVER, prefix="b:")).status == 403
        assert (await post("a:", "/accounts/erasures", account="acme", prefix="b:")).status == 403

        await post("a:", "/erasures", metadata={"user": "ann"})
        assert await rows("", "user") == [("b:", "ann")]
        await post("a:", "/accounts/erasures", account="acme")
        assert await rows("", "account") == [("b:", "acme")]
        await post("", "/erasures", prefix="b:")
        assert await rows("", "user") == []
