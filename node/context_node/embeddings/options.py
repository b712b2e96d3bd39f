"""The counters of embeddings and their file, which a node without a model needs too."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

FILE_NAME: Final = "vectors.db"
"""In the data directory."""


@dataclass(slots=True)
class EmbeddingCounters:
    """Counters for metrics."""

    messages: int = 0
    """Messages that the model has embedded."""
    fallbacks: int = 0
    """Queries that only keywords served."""
    failures: dict[str, int] = field(default_factory=dict)
    """By cause."""


def remove_vectors(data_dir: str) -> None:
    """Remove the file of vectors, if there is one. Raises `OSError`."""
    for suffix in ("-wal", "-journal", ""):
        Path(data_dir, FILE_NAME + suffix).unlink(missing_ok=True)
