"""Only `messages/` and `formats/` know how the SDKs name the parts of a message."""

import re
from pathlib import Path

NODE = Path(__file__).resolve().parents[2] / "node/context_node"
SDK_NAME = re.compile(
    r'"(tool-[a-z-]*|dynamic-tool|tool_use|(redacted_)?thinking|step-start|function_call\w*'
    r'|(input|output)_(text|image|audio|file)|image_url|toolCallId|provider(Metadata|Options))"'
)
EXCEPTIONS = {
    "cli/reading/text.py",  # prints each part as it is stored
    "compactors/plugins/cases.py",  # has sample messages
    "storage/state/dictionary.py",  # has frequent strings, for compression
    # These know what each kind of part costs.
    "tokens/binary.py",
    "tokens/counting.py",
    "tokens/media.py",
}


def test_no_other_file_names_a_part_of_an_sdk() -> None:
    files = {str(file.relative_to(NODE)): file for file in NODE.rglob("*.py")}
    found = {
        name
        for name, file in files.items()
        if not name.startswith(("messages/", "formats/")) and SDK_NAME.search(file.read_text())
    }
    assert found == EXCEPTIONS
