#!/usr/bin/env bash
# raftos 0.2.6: on Python 3.10 and later no node starts, because it passes `loop` to asyncio.Queue.
# It also counts a majority among the other nodes only, so two of four are one, and no line of it
# syncs a file.
#
# Installs the package into a temporary folder, with a cryptography that still builds, and fails if
# the output changes. Needs Python 3.10 or later and a package index.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
install() { venv/bin/pip install --quiet --disable-pip-version-check "$@"; }
install cryptography==46.0.3 msgpack==1.1.2
install --no-deps raftos==0.2.6

cat > show.py <<'PYTHON'
import asyncio, pathlib
from unittest.mock import AsyncMock, patch
import raftos
from raftos.server import Node

raftos.configure({"log_path": "."})
four = [f"127.0.0.1:{port}" for port in range(4)]
try:
    asyncio.run(raftos.register(four[0], cluster=four))
except TypeError as error:
    print("start: TypeError about loop:", "loop" in str(error))

# Without its queue and its socket, a node gets as far as knowing its peers.
with patch("asyncio.Queue"), patch.object(Node, "start", AsyncMock()):
    asyncio.run(raftos.register(four[0], cluster=four))
print("2 of 4 are a majority:", Node.nodes[0].state.is_majority(2))

source = "".join(file.read_text() for file in pathlib.Path(raftos.__file__).parent.glob("*.py"))
print("syncs:", any(word in source for word in ("fsync", "fdatasync", "O_SYNC", "O_DSYNC")))
PYTHON

expected='start: TypeError about loop: True
2 of 4 are a majority: True
syncs: False'
found=$(venv/bin/python show.py)
echo "$found"
[ "$found" = "$expected" ]
