"""Finds the owner of each imported conversation, which the store knows only as `metadata.user`.

    owners = OwnerFinder(field=None, user=None)    # One for each file.
    conversation = owners.with_owner(conversation)

No other field is an alias of `user`, because user 42 and customer 42 may be two people. So all
conversations of a file take their owner from the same field.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from context_windows.errors import InvalidFileError
from context_windows.messages.shapes import object_or_empty
from context_windows.readers.files import Conversation
from context_windows.readers.rows import USER_IDS, InvalidRecord, column, folded, id_problem

USER = "user"
DISPLACED_USER = "original_user"
"""Keeps a file's own field `user` if the owner is another."""

WITHOUT_OWNER = "Conversations without an owner (see --user-field and --user)"

_FOLDED_USER_IDS = frozenset(map(folded, USER_IDS))


class OwnerFinder:
    """Gives the conversations of one file their `user`.

    `field` names the field that has the owner; by default it is the file's only one of `USER_IDS`.
    `user` is instead the owner of all conversations.
    """

    def __init__(self, field: str | None, user: str | None) -> None:
        self._field = field
        self._user = user
        self._candidates: dict[str, str] = {}
        """The fields of `USER_IDS` that the file has had so far, even as null. It maps their folded
        names to the file's spelling."""
        self._only_user: str | None = None
        """With `user`: the first user whom the file has named."""

    def with_owner(self, conversation: Conversation) -> Conversation:
        """Return the conversation with its owner in its settings.

        Raises `InvalidRecord` if it has two users or one that cannot be compared, and
        `InvalidFileError` if only the person who runs the import can say who the owner is.
        """
        has_user = USER in object_or_empty(conversation.config.get("metadata"))
        if conversation.is_export and (has_user or not (self._field or self._user)):
            return conversation  # It must arrive as it left.
        sources = conversation.user_sources
        names = [self._field] if self._field else self._candidates_with(sources)
        fields = {name: _only_value(name, sources) for name in names}
        users = {user_text(name, value) for name, value in fields.items()}
        if self._user:
            self._check_one_person(users - {None})
        elif len(users) > 1:
            raise InvalidFileError(
                f"Which field names the owner of a chat: {' or '.join(f'`{at}`' for at in names)}?"
                f" Say it with --user-field, such as --user-field {names[0]}."
            )
        user = self._user or next(iter(users), None)
        if user is None:
            conversation.notes[WITHOUT_OWNER] += 1
            return replace(conversation, config=_without_user(conversation.config))
        if not self._user:
            conversation.notes[f"Conversations whose owner, `user`, is their {names[0]!r}"] += 1
        return replace(conversation, config=_with_user(conversation.config, user, fields))

    def _candidates_with(self, sources: Iterable[Mapping[str, Any]]) -> list[str]:
        for name in dict.fromkeys(name for source in sources for name in source):
            if folded(name) in _FOLDED_USER_IDS:
                self._candidates.setdefault(folded(name), name)
        return [*self._candidates.values()]

    def _check_one_person(self, users: set[str | None]) -> None:
        # Two fields of one chat may name one person in two ways, so one of them is compared.
        user = min(filter(None, users), default=self._only_user)
        self._only_user = self._only_user or user
        if user != self._only_user:
            raise InvalidFileError(
                f"--user is for the file of one person, but this one names {self._only_user!r:.40}"
                f" and {user!r:.40}. Leave --user out."
            )


def field_value(fields: Mapping[str, Any], name: str) -> Any:
    """Return the value of a field, or None. `account.id` names a field of the object `account`."""
    if spelled := column(fields, [name]):
        return fields[spelled]
    outer, _, inner = name.partition(".")
    return (
        field_value(object_or_empty(fields.get(column(fields, [outer]))), inner) if inner else None
    )


def user_text(name: str, value: Any) -> str | None:
    """Return the value of the field `name` as a `user`, or None if it is blank. Raises
    `InvalidRecord` if the node could not compare it with a user's id."""
    if value is None or value == "":
        return None
    if type(value) not in (str, int):
        inner = next(iter(value), None) if isinstance(value, dict) else None
        example = f" A field inside it is written like {name}.{inner:.40}." if inner else ""
        raise InvalidRecord(
            f"`{name}` is {value!r:.40}, but an owner must be a text or a whole number. Which field"
            f" names the owner?{example}"
        )
    if problem := id_problem(name, value):
        raise InvalidRecord(problem)
    return str(value)


def other_user(stored: Mapping[str, Any], given: Mapping[str, Any]) -> str:
    """Describe how two metadata objects name different users, or return an empty string."""
    for each in USER_IDS:
        name, given_name = column(stored, [each]), column(given, [each])
        if name and given_name and str(stored[name]) != str(given[given_name]):
            return f"`{name}` {stored[name]!r:.40} and {given[given_name]!r:.40}"
    return ""


def _only_value(name: str, sources: Iterable[Mapping[str, Any]]) -> Any:
    """Return the value on which the `sources` that have the field agree, or None."""
    values = {str(at): at for source in sources if (at := field_value(source, name)) is not None}
    values.pop("", None)
    if len(values) > 1:
        first, second, *_ = values.values()
        raise InvalidRecord(
            f"The conversation has two users, `{name}` {first!r:.40} and {second!r:.40}, so one"
            " would get the messages of the other. Give each user's chat its own id, for example by"
            " joining the user's id to it. If it is a group chat, name its owner with --user-field."
        )
    return next(iter(values.values()), None)


def _without_user(config: dict[str, Any]) -> dict[str, Any]:
    """Return the settings without a `user` that is not the owner."""
    if USER not in (metadata := object_or_empty(config.get("metadata"))):
        return config
    kept = {DISPLACED_USER if name == USER else name: value for name, value in metadata.items()}
    return {**config, "metadata": kept}


def _with_user(config: dict[str, Any], user: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with the owner, and with the `fields` that have named it."""
    metadata = object_or_empty(config.get("metadata"))
    if USER in metadata and str(metadata[USER]) == user:
        config = {**config, "metadata": {**metadata, USER: user}}
    else:
        config = _without_user(config)
    originals = {
        name: value
        for name, value in fields.items()
        if value is not None and field_value(metadata, name) is None and "." not in name
    }
    # As defaults, so that a second import keeps the metadata that an app has added since.
    return {**config, "default_metadata": {**originals, USER: user}}
