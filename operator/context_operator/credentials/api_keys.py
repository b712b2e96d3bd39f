"""Reads the API keys with which clients may call a cluster. They come from a Secret that the
operator generates and a Secret that the user supplies. Keys from either are accepted."""

import secrets
from collections.abc import Collection, Sequence

from context_operator.actions.applier import reconcile_owner
from context_operator.clients.kube_client import KubeClient
from context_operator.credentials.entries import Unusable, entries
from context_operator.resources import identity, names
from context_operator.resources.spec import Cluster


async def read_keys(
    kube: KubeClient, cluster: Cluster, issued: Collection[str], *, has_begun: bool, news: list[str]
) -> list[str]:
    """Read the clients' API keys from Kubernetes Secrets, in the one-line format that nodes load.
    If the key that the operator should generate is missing, it is created.

    Raises `Unusable` if the keys are invalid, and `KubeError` if a request fails.

    Args:
        issued: The key ids that ContextKey resources already use.
        has_begun: Whether the cluster has run before.
        news: A list to which warnings are appended, such as that a lost key was replaced.
    """
    auth = cluster.spec.auth
    generated: dict[str, str] = {}
    ref = auth.api_keys_secret_ref
    if auth.generate_key and (ref is None or ref.name != names.api_key(cluster.metadata.name)):
        generated, message = await _generated(kube, cluster, has_begun)
        news += [message] if message else []
    try:
        ours, theirs = (
            identity.key_lines(generated),
            identity.key_lines(await _given(kube, cluster)),
        )
        # The user's Secret may have a copy of the generated key, also with other rights.
        copied = {(key.id, key.hash) for key in map(identity.parse_line, theirs)}
        ours = [
            line for line in ours if ((key := identity.parse_line(line)).id, key.hash) not in copied
        ]
        lines = identity.key_lines({names.KEYS_FILE: "\n".join([*ours, *theirs])})
        ids = [identity.parse_line(line).id for line in lines]
        if twice := [one for one in ids if one in issued]:
            raise identity.BadKeys(f"The key id {twice[0]} is used by a ContextKey.")
        if any(map(identity.is_generated, ids)):
            raise identity.BadKeys(
                f"Ids that begin with {identity.CONTEXT_KEY_ID}- are reserved for ContextKeys."
            )
    except identity.BadKeys as problem:
        raise Unusable(
            f"The API keys are invalid, and the previous ones stay in use: {problem}"
        ) from problem
    return lines


def previous_keys(
    cluster: Cluster, file: Sequence[str], issued: Collection[str], operator_key: str
) -> list[str]:
    """Return the clients' current API keys, as a fallback for when the user supplies invalid new
    ones.

    Args:
        file: The lines of the nodes' current key file.
        issued: The ids of the keys issued for ContextKey resources, to leave out.
        operator_key: The operator's own key, also to leave out.
    """
    # Turning off `generateKey` must revoke that key even while the user's Secret is invalid.
    retired = [] if cluster.spec.auth.generate_key else identity.client_lines("\n".join(file))
    return [
        line
        for line in _for_clients(file, operator_key)
        if identity.parse_line(line).id not in issued and line not in retired
    ]


def revocations(
    before: Sequence[str], after: Sequence[str], issued: Collection[str], operator_key: str
) -> list[str]:
    """Return a notice for the user about each client API key that has been revoked.

    Args:
        before: The lines of the old key file.
        after: The lines of the new key file.
        issued: The ids of the keys that were requested through ContextKey resources.
        operator_key: The operator's own API key, which is not reported.
    """
    valid = {(key.id, key.hash) for key in map(identity.parse_line, after) if key.active}
    return [
        f"The API key {key.id} ({'ContextKey' if key.id in issued else 'name'} {key.name}) is"
        " revoked. Apps that still use it get status 401."
        for line in _for_clients(before, operator_key)
        if (key := identity.parse_line(line)).active and (key.id, key.hash) not in valid
    ]


def _for_clients(file: Sequence[str], operator_key: str) -> Sequence[str]:
    """Return the lines of the nodes' API key file, without the keys of the operator and its backup
    Jobs."""
    own = {identity.parse_line(line).id for line in identity.with_operator([], operator_key)}
    # The last line is the key with which the operator tests that a node has loaded the file. Its id
    # varies, so it is dropped by position.
    return [line for line in file[:-1] if identity.parse_line(line).id not in own]


async def _given(kube: KubeClient, cluster: Cluster) -> dict[str, str]:
    meta, ref = cluster.metadata, cluster.spec.auth.api_keys_secret_ref
    if ref is None:
        return {}
    if ref.name == names.keys(meta.name):
        raise Unusable(
            f"Secret {ref.name} of spec.auth.apiKeysSecretRef belongs to the operator; give yours"
            " another name."
        )
    given = await kube.get("Secret", meta.namespace, ref.name)
    if given is None:
        raise Unusable(
            f"Secret {ref.name} of spec.auth.apiKeysSecretRef does not exist; create it, or remove"
            " the field."
        )
    return entries(given)


async def _generated(
    kube: KubeClient, cluster: Cluster, has_begun: bool
) -> tuple[dict[str, str], str]:
    meta = cluster.metadata
    name = names.api_key(meta.name)
    given = await kube.get("Secret", meta.namespace, name)
    if given is not None:
        await reconcile_owner(kube, cluster, given, is_owned=identity.is_owned(cluster))
        return entries(given), ""
    # If the Secret was deleted, apps still use its key. The hash becomes an entry of the new one.
    file = entries(await kube.get("Secret", meta.namespace, names.keys(meta.name)))
    previous = identity.client_lines(file.get(names.KEYS_FILE, ""))
    key_id = f"{identity.CLIENT_KEY_ID}-{secrets.token_hex(4)}"
    await kube.create(identity.api_key(cluster, key_id, secrets.token_urlsafe(32), previous))
    made = entries(await kube.get("Secret", meta.namespace, name))
    return made, _news(name, bool(previous)) if has_begun else ""


def _news(name: str, is_kept: bool) -> str:
    if not is_kept:
        return f"Secret {name} was missing and has a new API key. Apps must read it again."
    return (
        f"Secret {name} was missing and has a new API key. The previous key stays valid until you"
        f" remove the entry {names.KEYS_FILE} of the Secret."
    )
