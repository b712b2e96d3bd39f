"""The tests of this folder may be coroutines, and share a cluster of three processes."""

from collections.abc import Iterator

import pytest

from support.api.tenant_cluster import TenantCluster, tenant_cluster
from support.machine.coroutines import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TenantCluster]:
    with tenant_cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running
