"""Converts msgspec's validation errors into readable messages that name the invalid field."""

import re

import msgspec

from context_windows.errors import InvalidInputError

_AT_PATH = re.compile(r"(?>(.*?) - at `)(.+)`$", re.DOTALL)


_UNKNOWN_FIELD = re.compile(r"Object contains unknown field `(.*)`$", re.DOTALL)


_MISSING_FIELD = re.compile(r"Object missing required field `(.*)`$", re.DOTALL)


_KEY_AT = "`key`"


PATH_CHARACTERS_MAX = 200


def decode_inside[T](data: msgspec.Raw, decoder: msgspec.json.Decoder[T], field: str) -> T:
    """Decode a field that was kept as raw JSON when the request body was parsed. `field` is its
    path in the body, for errors. Raises `InvalidInputError`."""
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        raise invalid_value(str(error), field) from None
    except msgspec.DecodeError, UnicodeDecodeError:
        # The first parse of the body checked everything except the encoding of strings.
        raise not_utf8() from None


def is_about_encoding(error: Exception) -> bool:
    """Whether msgspec has found invalid UTF-8. The error's type differs between its releases, and
    some agent frameworks pin an older one."""
    return "utf-8" in str(error).lower()


def not_utf8() -> InvalidInputError:
    return InvalidInputError("The body is not valid UTF-8.", field="body")


def as_clause(problem: str) -> str:
    text = problem.removeprefix("JSON is malformed: ").rstrip(".")
    return text[:1].lower() + text[1:]


def invalid_value(problem: str, inside: str = "", what: str = "field") -> InvalidInputError:
    """Convert msgspec's error into an `InvalidInputError`.

    `problem` reads ``Expected `int`, got `str` - at `$.message.token_count` ``. `inside` is the
    path of the value that was decoded.
    """
    path = ""
    where = _AT_PATH.match(problem)
    if where:
        path = where[2].removeprefix("$").lstrip(".")
        problem = where[1]
    if inside:
        path = f"{inside}.{path}" if path else inside
    # If a key of an object is invalid, msgspec gives its path as `key` in `$.x`.
    path = path.replace(_KEY_AT, "key")
    unknown = _UNKNOWN_FIELD.match(problem) or _MISSING_FIELD.match(problem)
    if unknown:
        field = _shortened(f"{path}.{unknown.group(1)}" if path else unknown.group(1))
        if problem.startswith("Object missing"):
            return InvalidInputError(f"{field} is required.", field=field)
        return InvalidInputError(
            f"{field} is not a {what} of this request; check its spelling.", field=field
        )
    field = _shortened(path or "body")
    return InvalidInputError(f"{field}: {as_clause(problem).replace('`', '')}.", field=field)


def _shortened(path: str) -> str:
    return path if len(path) <= PATH_CHARACTERS_MAX else path[: PATH_CHARACTERS_MAX - 1] + "…"
