"""A disk is low well before it is full, and full before nothing can be written any more."""

from context_node.storage.disk import LOW_BYTES_MAX, DiskSpace, Space

GIB = 1 << 30


def states(space: DiskSpace, size: int, free: list[float]) -> list[str]:
    """The state of a disk of `size` bytes after each amount of free space."""
    found = []
    for amount in free:
        space.take(Space(round(amount), size))
        found.append("full" if space.is_full else "low" if space.is_low else "fine")
    return found


def test_space_becomes_low_then_full_then_there_is_space_again() -> None:
    space = DiskSpace(GIB)
    free = [20 * GIB, 14 * GIB, 1.01 * GIB, 0.99 * GIB, 1.1 * GIB, 1.3 * GIB, 16 * GIB]
    assert states(space, size=100 * GIB, free=free) == [
        "fine",
        "low",
        "low",
        "full",
        "full",
        "low",
        "fine",
    ]


def test_the_reserve_is_a_small_part_of_a_small_disk() -> None:
    assert states(DiskSpace(GIB), size=GIB, free=[0.2 * GIB, 0.06 * GIB, 0.04 * GIB]) == [
        "fine",
        "low",
        "full",
    ]


def test_a_tiny_disk_reserves_what_a_purge_needs() -> None:
    assert states(DiskSpace(GIB), size=64 << 20, free=[30 << 20, 17 << 20, 15 << 20]) == [
        "fine",
        "low",
        "full",
    ]


def test_a_small_share_of_a_large_disk_is_not_low() -> None:
    assert states(DiskSpace(GIB), size=1000 * GIB, free=[LOW_BYTES_MAX, LOW_BYTES_MAX - 1]) == [
        "fine",
        "low",
    ]


def test_a_file_system_that_reports_no_space_is_never_full() -> None:
    space = DiskSpace(GIB)
    assert states(space, size=GIB, free=[0]) == ["full"]
    space.take(None)
    assert not space.is_full and not space.is_low
