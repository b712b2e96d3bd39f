"""Vectors as bytes, and their similarity.

A vector has one signed byte for each dimension. Only its direction counts, so it needs no scale.
Products are sums of integers, so equal vectors give equal results on every machine.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from context_node.compactors.calls import RunError

DIMENSIONS_MAX: Final = 16_384

Floats = NDArray[np.float64]


def quantised(values: Sequence[float]) -> bytes:
    """A model's vector as bytes. Raises `RunError` if it has no direction."""
    vector = np.asarray(values, np.float64)
    if not 0 < len(vector) <= DIMENSIONS_MAX or not np.isfinite(vector).all() or not vector.any():
        raise RunError("invalid", "The model returned a vector that is empty, zero or too long.")
    return bytes(np.rint(vector / np.abs(vector).max() * 127).astype(np.int8).tobytes())


def cosines(query: bytes, joined: bytes) -> Floats:
    """The cosine of `query` with each vector in `joined`, in [-1, 1]."""
    vector = np.frombuffer(query, np.int8).astype(np.int32)
    rows = np.frombuffer(joined, np.int8).reshape(-1, len(query)).astype(np.int32)
    squares = np.einsum("ij,ij->i", rows, rows).astype(np.float64) * float(vector @ vector)
    found: Floats = np.einsum("ij,j->i", rows, vector) / np.sqrt(squares)
    return found


def closeness(found: Floats, unrelated: Floats) -> Floats:
    """Cosines on a scale that is the same for all models: 0 for an ordinary message, 1 for the
    query itself. `unrelated` are the cosines of other texts; they decide what is ordinary in a
    short conversation."""
    ordinary = min(0.99, float(np.median(np.concatenate([found, unrelated]))))
    return (found - ordinary) / (1 - ordinary)


def summed(vectors: Sequence[bytes]) -> Floats | None:
    """The mean direction of vectors, with length 1; None if there is none."""
    if not vectors:
        return None
    rows = np.array([np.frombuffer(each, np.int8) for each in vectors], np.float64)
    total: Floats = (rows / np.linalg.norm(rows, axis=1, keepdims=True)).sum(axis=0)
    length = float(np.linalg.norm(total))
    return total / length if length else None
