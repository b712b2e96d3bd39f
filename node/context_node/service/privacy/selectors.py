"""Says which contexts an erasure or an export of a user takes."""

from collections.abc import Mapping
from typing import Any

import msgspec

from context_node.state.api.requests import ListContexts
from context_node.state.shard.index_terms import scalar_text
from context_node.state.shard.list_filter import ListFilter
from context_node.state.shard.members import OWNER


class Selector(msgspec.Struct, frozen=True):
    """A filter for the contexts to export or erase, usually one user's: their id must start with
    `prefix`, and their metadata must have the given values."""

    prefix: str
    metadata: Mapping[str, str]
    profile_id: str = ""
    """The id of the context that holds the facts remembered about the user. That context does not
    need to match `prefix`."""

    @property
    def user(self) -> str:
        """The user whom it names, or "". It also selects what they have said in the chats of
        others, as far as those have the `prefix` and the `other_fields`."""
        return self.metadata.get(OWNER, "")

    @property
    def other_fields(self) -> dict[str, str]:
        return {name: text for name, text in self.metadata.items() if name != OWNER}

    def filter(self) -> ListFilter:
        """Return a filter for listing the contexts to export or erase. It can give false positives,
        so check each result with `has_values`."""
        return ListFilter(ListContexts(self.prefix, "any", self.metadata))

    def matches(self, context_id: str, metadata: bytes) -> bool:
        has_id = context_id.startswith(self.prefix) or context_id == self.profile_id
        return has_id and self.has_values(metadata)

    def has_values(self, metadata: bytes) -> bool:
        """Return whether a context's JSON `metadata` matches all of this selector's metadata
        filters, such as `user=42`."""
        return not self.metadata or _has_values(msgspec.json.decode(metadata), self.metadata)

    def narrows_to(self, metadata: Mapping[str, Any]) -> bool:
        """Whether the user's messages in a chat with this metadata are selected as a member's. The
        user's own chats are selected whole."""
        is_own = _has_values(metadata, {OWNER: self.user})
        return not is_own and _has_values(metadata, self.other_fields)


def _has_values(present: Mapping[str, Any], wanted: Mapping[str, str]) -> bool:
    return all(
        present.get(name) is not None and _is_spelled(present[name], text)
        for name, text in wanted.items()
    )


def _is_spelled(value: object, text: str) -> bool:
    """Return whether a metadata value, written as a string, is exactly `text`. Comparing them as
    numbers could erase the wrong user: the id "0e12" would match the id 0."""
    is_number = type(value) in (int, float)
    return scalar_text(value) == (text.removesuffix(".0") if is_number else text)
