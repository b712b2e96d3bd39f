"""The index that finds *wide* contexts, which have too many fields of metadata for `listings`.

An entry of `listings` has the time of its context's last message, so each append rewrites all of
them. An entry here has no time, and changes only with the metadata. Triggers maintain the table.

It has the first characters of a text, the digits of a 64-bit integer, and an empty text for any
other number. So a lookup can find more contexts than match, but never fewer.
"""

from typing import Final

from context_node.state.shard.index_terms import WIDE, number_text

_VALUE: Final = """CASE WHEN field.type='text' THEN substr(field.atom, 1, 64)
    WHEN field.type IN ('true', 'false', 'null') THEN field.type
    WHEN typeof(field.atom)='integer' THEN CAST(field.atom AS TEXT) ELSE '' END"""


def _entries(row: str, tables: str = "") -> str:
    """Return the query for the entries of a row of `contexts`."""
    return f"""SELECT DISTINCT field.key, {_VALUE}, {row}.id
    FROM {tables}json_each({row}.terms) AS term CROSS JOIN json_each({row}.metadata) AS field
    WHERE term.value={WIDE} AND field.type NOT IN ('object', 'array')"""


_ADD: Final = f"INSERT INTO wide_fields {_entries('new')};"
_REMOVE: Final = f"DELETE FROM wide_fields WHERE (name, value, id) IN ({_entries('old')});"

SCHEMA: Final = f"""
CREATE TABLE wide_fields(
    name TEXT NOT NULL, value TEXT NOT NULL, id TEXT NOT NULL,
    PRIMARY KEY(name, value, id)) WITHOUT ROWID;
CREATE TRIGGER wide_added AFTER INSERT ON contexts BEGIN {_ADD} END;
CREATE TRIGGER wide_removed AFTER DELETE ON contexts BEGIN {_REMOVE} END;
CREATE TRIGGER wide_changed AFTER UPDATE ON contexts WHEN new.metadata!=old.metadata
    BEGIN {_REMOVE} {_ADD} END;"""

UP: Final = f"{SCHEMA}\nINSERT INTO wide_fields {_entries('contexts', 'contexts CROSS JOIN ')};"
DOWN: Final = """DROP TRIGGER wide_added; DROP TRIGGER wide_removed; DROP TRIGGER wide_changed;
DROP TABLE wide_fields;"""
"""The migration to the data format of release 0.7, and back."""

_MATCHES: Final = "wide.name=? AND wide.value IN (substr(?, 1, 64), ?, ?)"

COUNT: Final = (
    f"SELECT count(*) FROM (SELECT 1 FROM wide_fields AS wide WHERE {_MATCHES} LIMIT ?+0)"
)
CONTEXTS: Final = f"wide_fields AS wide CROSS JOIN contexts AS c ON {_MATCHES} AND c.id=wide.id"
HAS_FIELD: Final = f"EXISTS (SELECT 1 FROM wide_fields AS wide WHERE {_MATCHES} AND wide.id=c.id)"
"""Each of these takes a `key`."""


def key(name: str, text: str) -> tuple[str, str, str, str | None]:
    """Return the parameters that find a field which a filter gives as `text`."""
    may_be_number = text[:1] in "-0123456789"
    return name, text, number_text(text), "" if may_be_number else None
