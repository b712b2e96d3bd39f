"""Decodes the base64 entries of Kubernetes Secrets."""

import base64

from context_operator.resources.spec import Object


class Unusable(Exception):
    """A Secret, certificate or ConfigMap that the cluster needs is missing or invalid. The message
    tells the user how to fix it."""


def entries(secret: Object | None) -> dict[str, str]:
    """Decode the entries of a Secret as text. A missing Secret has no entries. Raises `Unusable` if
    an entry is not text."""
    if secret is None:
        return {}
    try:
        return {
            name: base64.b64decode(text).decode()
            for name, text in (secret.get("data") or {}).items()
        }
    except ValueError as problem:
        raise Unusable(f"An entry of Secret {secret['metadata']['name']} is not text.") from problem
