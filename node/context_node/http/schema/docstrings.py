"""Finds the docstrings of the API types' fields. They are parsed from the source, because Python
does not keep them at run time."""

import ast
import inspect
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import pairwise

import msgspec
from msgspec import inspect as shapes


def field_docstrings(types: Iterable[type]) -> dict[str, dict[str, str]]:
    """Collect the docstrings of `types` and of all structs that they refer to. The result is keyed
    by the struct's name, and then by the field's name in JSON."""
    found: dict[str, dict[str, str]] = {}
    pending = list(shapes.multi_type_info(types))
    while pending:
        shape = pending.pop()
        if isinstance(shape, shapes.StructType):
            if shape.cls.__name__ in found:
                continue
            found[shape.cls.__name__] = _of_struct(shape)
        pending.extend(_inner_shapes(shape))
    return found


def _of_struct(shape: shapes.StructType) -> dict[str, str]:
    texts: dict[str, str] = {}
    for base in reversed(shape.cls.__mro__):
        if issubclass(base, msgspec.Struct) and base is not msgspec.Struct:
            texts |= _of_class(base)
    return {field.encode_name: texts[field.name] for field in shape.fields if field.name in texts}


@cache
def _of_class(struct: type) -> dict[str, str]:
    """The docstrings of the fields that the class declares itself."""
    (definition,) = ast.parse(inspect.getsource(struct)).body
    assert isinstance(definition, ast.ClassDef)
    texts = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(ast.Name(field)), ast.Expr(ast.Constant(str(text))):
                texts[field] = " ".join(text.split())
    return texts


def _inner_shapes(shape: shapes.Type) -> Iterator[shapes.Type]:
    match shape:
        case shapes.StructType():
            yield from (field.type for field in shape.fields)
        case shapes.UnionType():
            yield from shape.types
        case shapes.Metadata():
            yield shape.type
        case shapes.CollectionType():
            yield shape.item_type
        case shapes.DictType():
            yield shape.value_type
