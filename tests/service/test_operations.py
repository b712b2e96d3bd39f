"""`Service` joins the groups of operations by inheritance."""

from collections import Counter

from context_node.service.service import Service


def test_no_group_of_operations_replaces_a_method_of_another() -> None:
    names = Counter(name for group in Service.__mro__ for name in vars(group))
    assert [name for name, count in names.items() if count > 1 and name[:2] != "__"] == []
