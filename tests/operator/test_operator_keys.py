"""API keys in a user's Secret become the nodes' key file, and invalid ones are refused."""

import json
from pathlib import Path
from typing import Any

import pytest

from context_node.base.security.api_keys import KeyFileError, KeyRing, create_key, read_keys
from context_node.base.security.key_format import Scope
from context_operator.resources import identity


def test_a_node_accepts_the_operators_key_file(tmp_path: Path) -> None:
    made = create_key(tmp_path / "mine.jsonl", "app", {Scope.READ})
    plain = "cs_second_" + "x" * 30
    lines = identity.key_lines(
        {"keys.jsonl": (tmp_path / "mine.jsonl").read_text(), "backend": f"{plain}=read+write\n"}
    )
    lines.append(identity.key_line("operator", "cs_operator_" + "y" * 40 + "=read+write+admin"))
    path = tmp_path / "keys.jsonl"
    path.write_text("\n".join(lines) + "\n")
    ring = KeyRing(path)
    for key, scopes in (
        (made.plain, {"read"}),
        (plain, {"read", "write"}),
        ("cs_operator_" + "y" * 40, {"read", "write", "admin"}),
    ):
        found = ring.verify(f"Bearer {key}")
        assert found is not None
        assert {str(scope) for scope in found.scopes} == scopes
    assert plain not in path.read_text()


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ({"a": "hunter2-hunter2"}, "Entry a is not a key"),
        ({"a": "cs_x_short"}, "Entry a is not a key"),
        ({"a": "cs_x_" + "y" * 30 + "=root"}, "'root'"),
        ({"keys.jsonl": "{}"}, "Line 1"),
        ({"keys.jsonl": "not json"}, "Line 1"),
        ({"a": "cs_x_" + "y" * 30, "b": "cs_x_" + "z" * 30}, "twice"),
        ({"a": "cs_operator_" + "y" * 30}, "reserved for the operator"),
    ],
)
def test_an_invalid_key_is_named_but_not_shown(entries: dict[str, str], message: str) -> None:
    with pytest.raises(identity.BadKeys, match=message) as rejection:
        identity.key_lines(entries)
    assert all(
        len(text) < 6 or text not in str(rejection.value)
        for text in entries.values()
        if text != "not json"
    )


GOOD = {
    "id": "a",
    "name": "a",
    "scopes": ["read"],
    "hash": "sha256:" + "0" * 64,
    "created": "2030-01-01T00:00:00Z",
}


@pytest.mark.parametrize(
    "change",
    [
        {"hash": "sha256:" + "A" * 64},
        {"hash": "md5:" + "0" * 32},
        {"scopes": ["root"]},
        {"scopes": "read"},
        {"id": 7},
        {"id": ["a"]},
        {"revoked": 3},
        {"more": 1},
        {"name": None},
    ],
    ids=json.dumps,
)
def test_a_key_line_that_nodes_would_refuse_is_not_given_to_them(
    tmp_path: Any, change: dict[str, Any]
) -> None:
    """A node does not start with such a file, so the problem would appear at its next restart."""
    line = json.dumps({**GOOD, **change})
    with pytest.raises(identity.BadKeys, match="Line 1"):
        identity.key_lines({"keys.jsonl": line})
    path = tmp_path / "keys.jsonl"
    path.write_text(line)
    with pytest.raises(KeyFileError):
        read_keys(path)
    assert identity.key_lines({"keys.jsonl": json.dumps(GOOD)}) == [json.dumps(GOOD)]
