"""A disk is low well before it is full, and full before nothing can be written any more."""

from context_node.storage.disk import LOW_BYTES_MAX, DiskSpace, Space

GIB = 1 << 30


def states(space: DiskSpace, size: int, *free: float) -> str:
    """`l` for low, `f` for full, `.` otherwise, for each amount of free space."""
    found = ""
    for amount in free:
        space.take(Space(round(amount), size))
        found += "f" if space.is_full else "l" if space.is_low else "."
    return found


def test_space_becomes_low_then_full_then_there_is_space_again() -> None:
    space = DiskSpace(GIB)
    free = [20 * GIB, 14 * GIB, 1.01 * GIB, 0.99 * GIB, 1.1 * GIB, 1.3 * GIB, 16 * GIB]
    assert states(space, 100 * GIB, *free) == ".llffl."


def test_the_reserve_is_a_small_part_of_a_small_disk() -> None:
    assert states(DiskSpace(GIB), GIB, 0.2 * GIB, 0.06 * GIB, 0.04 * GIB) == ".lf"


def test_a_tiny_disk_reserves_what_a_purge_needs() -> None:
    assert states(DiskSpace(GIB), 64 << 20, 30 << 20, 17 << 20, 15 << 20) == ".lf"


def test_a_small_share_of_a_large_disk_is_not_low() -> None:
    assert states(DiskSpace(GIB), 1000 * GIB, LOW_BYTES_MAX, LOW_BYTES_MAX - 1) == ".l"


def test_a_file_system_that_reports_no_space_is_never_full() -> None:
    space = DiskSpace(GIB)
    assert states(space, GIB, 0) == "f"
    space.take(None)
    assert not space.is_full and not space.is_low
