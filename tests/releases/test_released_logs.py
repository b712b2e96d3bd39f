"""This build applies the log entries of each release since 0.4 exactly as that release did (W5).

If a change fails here, it needs a gate: see "Change a rule" in CONTRIBUTING.md.
"""

import json
import re
import subprocess
import sys
from random import Random
from typing import get_args

import pytest

from context_node.cluster.transport import handshake
from context_node.state.shard.commands import (
    NEWEST,
    SINCE,
    Command,
    decode_command,
)
from context_node.storage.migrations import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from context_windows.compaction import previous_rules
from context_windows.compaction.revisions import OLDEST_REVISION, PREVIOUS_REVISION, REVISION
from support.contexts.planted import module_with
from support.releases.builds import PREVIOUS, ROOT
from support.releases.frozen import RELEASES, Release, releases
from support.releases.logs import (
    FrozenLog,
    differences,
    digests,
    read_logs,
    under_revision,
)

GATES = [
    (str(path), number, int(re.findall(r"up_to=(\d+)", line)[0]))
    for folder in ("library/context_windows", "node/context_node/state")
    for path in sorted((ROOT / folder).rglob("*.py"))
    for number, line in enumerate(path.read_text("utf-8").splitlines(), 1)
    if "previous_rules.apply_to(" in line
]
"""The file and the line of each gate, and the last revision of its old rule."""

BY_REVISION = {each.json("formats")["feature_level"]: each for each in releases()}
each_release = pytest.mark.parametrize("release", releases(), ids=lambda each: each.folder.name)

UNGATED_CHANGES = {
    "pauses": ("PAUSE_TARGET = 0.84, 0.7", "PAUSE_TARGET = 0.5, 0.4"),
    "long documents": ("DOCUMENTS_MAX = 3", "DOCUMENTS_MAX = 0"),
    "kept replies": ("REPLIES_SHARE = 0.15", "REPLIES_SHARE = 0.05"),
    "order of quotes": ("NEWEST_QUOTES_FIRST = 3", "NEWEST_QUOTES_FIRST = 1"),
    "wording of notes": ('their answers are left out here]",', 'their answers are missing here]",'),
    "provider's compaction": (
        "                new[position] = _without_cost(",
        "                if items[position].role != 'user': new[position] = _without_cost(",
    ),
    "policy's budget": (
        "        meta.window.policy_generation = self._generation(ref) if",
        "        if budget := ref in self.policies and self.policies[ref].record.token_budget:\n"
        "            meta.config = msgspec.structs.replace(meta.config, token_budget=budget)\n"
        "        meta.window.policy_generation = self._generation(ref) if",
    ),
}
LAST_FIELDS = {
    "Config": 'by release 0.2, which did not store them.\n    """\n',
    "ListEntry": "    is_note: bool = False\n",
}


@pytest.fixture(scope="module")
def logs() -> list[FrozenLog]:
    return read_logs(RELEASES / PREVIOUS)


def first_difference(*edits: tuple[str, str]) -> str:
    """Replay the logs in a build whose source has these changes."""
    planted = [(module_with(old), old, new) for old, new in edits]
    code = f"""if True:
        from support.contexts.planted import Mutant, plant
        plant(Mutant("", "", {json.dumps(planted)}))
        from support.releases import frozen, logs
        print(next(logs.differences(logs.read_logs(frozen.RELEASES / "{PREVIOUS}")), ""), end="")"""
    return subprocess.check_output([sys.executable, "-c", code], cwd=RELEASES.parent, text=True)


@pytest.mark.slow
@each_release
def test_w5_the_logs_of_a_release_replay_byte_for_byte(release: Release) -> None:
    assert list(differences(read_logs(release.folder))) == []


@each_release
def test_the_logs_have_every_type_of_command(release: Release) -> None:
    level = release.json("formats")["feature_level"]
    released = {kind for kind in get_args(Command) if SINCE.get(kind, 1) <= level}
    entries = [entry for log in read_logs(release.folder) for entry in log.entries]
    assert {type(decode_command(data)) for _, data in entries} == released


def test_s4_the_previous_release_can_connect_and_finalizing_gives_the_newest_rules() -> None:
    assert (handshake.VERSION, NEWEST) == (2, REVISION)
    previous = BY_REVISION[PREVIOUS_REVISION]
    assert previous.folder.name == PREVIOUS == PREVIOUS_RELEASE
    assert previous.json("formats")["data_format"] == PREVIOUS_FORMAT


@pytest.mark.slow
@pytest.mark.parametrize("gate", GATES, ids=lambda gate: f"{gate[0].rpartition('/')[2]}:{gate[1]}")
def test_removing_any_gate_fails_the_replay(
    gate: tuple[str, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply_elsewhere(revision: int, *, up_to: int) -> bool:
        caller = sys._getframe(1)
        return revision <= up_to and (caller.f_code.co_filename, caller.f_lineno, up_to) != gate

    monkeypatch.setattr(previous_rules, "apply_to", apply_elsewhere)
    assert any(differences(read_logs(BY_REVISION[gate[2]].folder)))


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("change", UNGATED_CHANGES)
def test_a_change_without_a_gate_fails_the_replay(change: str) -> None:
    assert "differs" in first_difference(UNGATED_CHANGES[change])


@pytest.mark.slow
def test_w5_a_new_field_of_a_record_changes_no_byte_until_it_is_used() -> None:
    fields = [(last, f"{last}    more: int = 0\n") for last in LAST_FIELDS.values()]
    use = "            config=config,\n            created_at_ms=self.clock_ms,"

    assert first_difference(*fields) == ""
    used = use, use.replace("=config", "=msgspec.structs.replace(config, more=1)")
    assert "differs in its rows" in first_difference(*fields, used)


@pytest.mark.slow
def test_w5_a_restart_changes_nothing_while_leaders_name_different_revisions(
    logs: list[FrozenLog],
) -> None:
    """A new leader may hear late that the upgrade is finalized, and a cluster may go back."""
    rng, revisions = Random(1), range(OLDEST_REVISION, REVISION + 1)
    for log in [log for log in logs if log.name.startswith("long")]:
        entries = [under_revision(entry, rng.choice(revisions)) for entry in log.entries]
        assert digests(entries) == digests(entries, restarts=True), log.name
