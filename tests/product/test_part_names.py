"""Only `messages/`, `formats/`, `readers/` and `frameworks/` know how SDKs name parts, and in the
node the modules that write parts for a page or for a turn, or find them in undecoded JSON."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from context_windows.messages import binary, media, parts

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = (ROOT / "node/context_node", ROOT / "library/context_windows")
OWNERS = (
    *("messages", "state/messages", "formats", "readers", "frameworks"),
    *("service/pages", "service/answers/beginning/browser.py"),
    *("service/answers/content/calls.py", "service/answers/content/responses.py"),
    *("service/answers/content/tool_parts.py", "service/answers/entries/passages.py"),
    *(f"service/answers/content/{name}.py" for name in ("file_links", "groups", "rows")),
    "http/schema/result_fields.py",
)
WITH_SCHEMAS = ("formats/writing/preamble.py", "formats/rules/repairs.py")
"""These also have the names of JSON Schema."""
FILES = {str(file.relative_to(top)): file for top in PACKAGES for file in top.rglob("*.py")}

TYPES = {*parts.PART_TYPES, media.GENERATED_IMAGE} - {"text"}
"""The store writes text parts itself."""
OTHER_TYPES = re.compile(r"(tool|source)-[a-z-]*|function_call\w*|(input|output)_text|\w*_tool_use")


def strings(source: str) -> Iterator[str]:
    """The strings of the code, and the quoted words in them. Docstrings do not count."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and node not in docstrings:
            text = node.value.decode("latin-1") if isinstance(node.value, bytes) else node.value
            if isinstance(text, str):
                yield from (text, *re.findall(r'(?<=")[\w-]+(?=")', text))


@pytest.fixture(scope="module")
def names() -> set[str]:
    """The types and members that the classifier knows, and all names in camel case that the
    owners have for messages. Ordinary words such as `file` are left out: they also mean other
    things."""
    known = {*TYPES, *media.MIME_FIELDS, *binary.ENCRYPTED_FIELDS, *binary.SIGNATURE_FIELDS}
    known.update(*({*row.id_fields, row.name_field} for row in parts.PART_TYPES.values()))
    for name, file in FILES.items():
        if name.startswith(OWNERS) and name not in WITH_SCHEMAS:
            found = strings(file.read_text("utf-8"))
            known.update(each for each in found if re.fullmatch(r"[a-z]+([A-Z][a-z]+)+", each))
    return {name for name in known if not re.fullmatch("[a-z]*", name)}


def sdk_names(source: str, names: set[str]) -> set[str]:
    """An ordinary word counts where it is the value of a `type`, or is compared with one."""
    found = {each for each in strings(source) if each in names or OTHER_TYPES.fullmatch(each)}
    for values in re.findall(r"""type["\])]*(?::| [!=]=| in) \(?((?:"[\w-]+",? ?)+)""", source):
        found |= TYPES.intersection(re.findall(r"[\w-]+", values))
    return found


@pytest.mark.slow
@pytest.mark.full
def test_no_other_file_names_a_part_of_an_sdk(names: set[str]) -> None:
    found = {
        name: spelled
        for name, file in FILES.items()
        if not name.startswith(OWNERS) and (spelled := sdk_names(file.read_text("utf-8"), names))
    }
    # The archive's views read the stored parts in SQL, where they cannot call the classifier.
    assert found == {"jobs/archive/views.py": {"tool_result"}}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "source",
    [
        'kind == "redacted_thinking"',
        'part["type"] in ("text", "reasoning")',
        '{"type": "image"}',
        'part.get("providerExecuted")',
        """FREQUENT = b'{"tool_use_id":'""",
    ],
)
def test_the_check_finds_types_and_members(source: str, names: set[str]) -> None:
    assert sdk_names(source, names)
