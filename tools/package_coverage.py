"""Prints the share of each package's lines that the tests reach, given `coverage json`'s file."""

import json
import sys
from collections import Counter
from pathlib import Path

reached, lines = Counter[str](), Counter[str]()
for path, file in json.loads(Path(sys.argv[1]).read_text())["files"].items():
    package = next(part for part in Path(path).parts if part.startswith("context"))
    reached[package] += file["summary"]["covered_lines"]
    lines[package] += file["summary"]["num_statements"]
for package, count in sorted(lines.items()):
    print(f"{package:18}{reached[package] / count:7.1%} of {count} lines")
