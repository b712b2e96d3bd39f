"""The Python client with real SDKs and frameworks."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from context_node.base.security.api_keys import create_key
from formats.provider import Provider
from support.machine.effort import EFFORT
from support.machine.environments import PYTHON_SDKS
from support.nodes.processes import running_node

SUITE = Path(__file__).parent / "frameworks"
PARTS = sorted({path.stem.split("_")[1] for path in SUITE.glob("test_*.py")})
"""Files whose names begin with the same word share a process, which imports its framework once."""

pytestmark = [pytest.mark.slow, pytest.mark.full]


@pytest.fixture(scope="module")
def tenant(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables of an app whose key has a prefix. Adapters derive ids, which must get it."""
    file = tmp_path_factory.mktemp("keys") / "keys.jsonl"
    key = create_key(file, "app", prefix="acme:").plain
    arguments = "--shards", "2", "--api-keys-file", str(file)
    with running_node(tmp_path_factory.mktemp("node"), *arguments) as node:
        yield {
            "CONTEXTSTORE_URL": node.url,
            "CONTEXTSTORE_API_KEY": key,
            "CONTEXTSTORE_PREFIX": "acme:",
        }


@pytest.mark.parametrize("part", PARTS)
def test_sdks_and_frameworks_work_with_the_client(
    part: str, tenant: dict[str, str], provider: Provider
) -> None:
    files = sorted(SUITE.glob(f"test_{part}*.py"))
    options = ["-q", "-c", SUITE / "pytest.ini", "--confcutdir", SUITE]
    environment = {**tenant, "TEST_EFFORT": str(EFFORT), **provider.environment}
    PYTHON_SDKS.run("-m", "pytest", *options, *files, environment=environment)
