"""`Service` inherits from all groups of operations."""

from collections import Counter

from context_node.service.service import Service


def test_no_group_hides_a_method_of_another() -> None:
    names = Counter(
        name for group in Service.__mro__ for name in vars(group) if not name.startswith("__")
    )
    assert [name for name, count in names.items() if count > 1] == []
