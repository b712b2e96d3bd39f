"""The options of embeddings, and their counters."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

FILE_NAME: Final = "vectors.db"
"""In the data directory."""


@dataclass(frozen=True, slots=True)
class EmbeddingOptions:
    """The model of a node."""

    model: str
    """Its name at the endpoint. Without `url`, a folder or a name on the Hugging Face Hub."""
    url: str | None = None
    """The base URL of an OpenAI-compatible API."""
    key_file: Path | None = None
    """Read for each call, so that a new key needs no restart."""
    timeout_s: float = 0.5
    """Longest wait for the vector of a query."""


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
