"""The groups of operations are plain objects."""

from collections import Counter

from context_node.service.routing import _OPERATIONS
from context_node.service.service import Service  # noqa: F401 - imports all groups


def test_no_two_operations_have_the_same_name_between_nodes() -> None:
    names = Counter(each.call.name for group in _OPERATIONS.values() for each in group)
    assert len(names) > 50 and max(names.values()) == 1
