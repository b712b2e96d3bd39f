"""`contextstore keys`: create, list and revoke API keys in a file of hashes, and show their usage.

A new key is the only text on standard output, so that scripts can capture it. All other text goes
to standard error.
"""

import os
from pathlib import Path
from typing import Any

import click
import msgspec

from context_node.base.config.sources import parsed_int
from context_node.base.security.api_keys import (
    DEFAULT_SCOPES,
    KeyFileError,
    KeyNotFound,
    create_key,
    list_keys,
    revoke_key,
)
from context_node.base.security.key_format import Scope
from context_node.cli.cluster.text import table
from context_node.cli.remote.client import with_client
from context_node.cli.remote.options import json_option
from context_node.control.health.cluster_view import bytes_text
from context_node.server.exits import CannotStart, WorkFailed
from contextstore import AsyncStore

file_option = click.option(
    "--api-keys-file",
    "file",
    envvar="CONTEXTSTORE_API_KEYS_FILE",
    type=click.Path(path_type=Path, dir_okay=False),
    required=True,
    help=(
        "File with hashed keys. Nodes read it with the setting of the same name. [env:"
        " CONTEXTSTORE_API_KEYS_FILE]"
    ),
)


@click.group()
def keys() -> None:
    """Create, list and revoke the API keys of a node.

    A key has the form `cs_ID_SECRET`. The file contains only hashes; a secret is shown once. A
    running node reloads a changed file within about a second.

    Examples:

    \b
        contextstore keys create --name my-app --api-keys-file keys.jsonl
        contextstore keys list --api-keys-file keys.jsonl
        contextstore keys revoke 1f2e3d4c5b6a --api-keys-file keys.jsonl
    """


@keys.command("create")
@click.option("--name", required=True, help="Name of the key's owner, shown in lists and logs.")
@click.option(
    "--scope",
    "scopes",
    multiple=True,
    type=click.Choice([scope.value for scope in Scope]),
    help=(
        "Permission of the key; may be repeated. Default: read and write. Changing named policies"
        " and using the admin API need admin."
    ),
)
@click.option(
    "--prefix",
    default="",
    help=(
        "The key can use only the contexts whose ids begin with this text. It ends with a"
        " separator, as in acme:"
    ),
)
@click.option(
    "--requests-per-second", type=float, help="Rate limit of the key, for the whole cluster."
)
@click.option(
    "--storage-bytes",
    metavar="SIZE",
    help="The key can add no data once the contexts with its prefix have this size, such as 10GiB."
    " Without --prefix, all contexts count.",
)
@file_option
def create(
    name: str,
    scopes: tuple[str, ...],
    prefix: str,
    requests_per_second: float | None,
    storage_bytes: str | None,
    file: Path,
) -> None:
    """Create a key and print it. It is not shown again.

    Examples:

    \b
        contextstore keys create --name my-app --api-keys-file keys.jsonl
        contextstore keys create --name ops --scope read --scope admin --api-keys-file keys.jsonl
        contextstore keys create --name acme --prefix acme: --api-keys-file keys.jsonl
        KEY=$(contextstore keys create --name ci --scope read --api-keys-file keys.jsonl)
    """
    chosen = [Scope(scope) for scope in scopes] or sorted(DEFAULT_SCOPES)
    try:
        size = None if storage_bytes is None else parsed_int(storage_bytes, suffixes=True)
    except ValueError as error:
        raise CannotStart(f"--storage-bytes {error}.") from error
    try:
        created = create_key(
            file,
            name,
            chosen,
            prefix=prefix,
            requests_per_second=requests_per_second,
            storage_bytes=size,
            random=os.urandom,
        )
    except ValueError as error:
        raise CannotStart(f"{error}.") from error
    except KeyFileError as error:
        raise WorkFailed(f"{error}.") from error
    scopes_text = ", ".join(created.stored.scopes)
    click.echo(
        f"Key {created.stored.id} for {name} ({scopes_text}) is now in {file}. It is shown only"
        " once:",
        err=True,
    )
    click.echo(created.plain)


@keys.command("list")
@json_option("Print one JSON object per line.")
@file_option
def list_command(as_json: bool, file: Path) -> None:
    """List the keys with their names, scopes, prefixes and limits, including revoked keys. Secrets
    are not stored and not shown."""
    try:
        found = list_keys(file)
    except KeyFileError as error:
        raise WorkFailed(f"{error}.") from error
    if as_json:
        for key in found:
            shown = {
                "id": key.id,
                "name": key.name,
                "scopes": key.scopes,
                "prefix": key.prefix,
                "requests_per_second": key.requests_per_second,
                "storage_bytes": key.storage_bytes,
                "created": key.created,
                "revoked": key.revoked,
            }
            click.echo(msgspec.json.encode(shown).decode())
        return
    if not found:
        click.echo(f"{file} has no keys. Create one with `contextstore keys create`.", err=True)
        return
    rows = [("ID", "CREATED", "SCOPES", "PREFIX", "REQUESTS/S", "STORAGE", "STATE", "NAME")]
    rows += [
        (
            key.id,
            key.created,
            "+".join(key.scopes),
            key.prefix or "-",
            "-" if key.requests_per_second is None else f"{key.requests_per_second:g}",
            "-" if key.storage_bytes is None else bytes_text(key.storage_bytes),
            "active" if key.active else f"revoked {key.revoked}",
            key.name,
        )
        for key in found
    ]
    click.echo("\n".join(table(rows)))


@keys.command("usage")
@json_option("Print one JSON object per line.")
@with_client
async def usage(client: AsyncStore, as_json: bool) -> None:
    """Show each API key's storage usage, and how many requests its limits have rejected.

    This needs a running node. If your key lacks the scope admin, only its own usage is shown.

    Example:

    \b
        contextstore keys usage --url http://node:4000
    """

    found = [await client.request("GET", "/v1/key")]
    if Scope.ADMIN in found[0]["scopes"]:
        found = (await client.request("GET", "/v1/keys"))["keys"]
    if as_json:
        for one in found:
            click.echo(msgspec.json.encode(one).decode())
        return
    header = "ID PREFIX CONTEXTS MESSAGES STORED LIMIT 429-RATE 429-STORAGE NAME"
    click.echo("\n".join(table([header.split(), *map(_usage_row, found)])))


@keys.command("revoke")
@click.argument("key_id", metavar="ID")
@file_option
def revoke(key_id: str, file: Path) -> None:
    """Revoke a key. ID is the text between `cs_` and the next `_`; `keys list` shows it.

    Example:

    \b
        contextstore keys revoke 1f2e3d4c5b6a --api-keys-file keys.jsonl
    """
    try:
        revoked = revoke_key(file, key_id)
    except (KeyFileError, KeyNotFound) as error:
        raise WorkFailed(f"{error}.") from error
    click.echo(f"Key {revoked.id} ({revoked.name}) was revoked at {revoked.revoked}.", err=True)


def _usage_row(key: dict[str, Any]) -> list[str]:
    used, refused = key["usage"], key["refused"]
    return [
        key["id"],
        key["prefix"] or "-",
        f"{used['contexts']:,}",
        f"{used['messages']:,}",
        bytes_text(used["storage_bytes"]),
        "-" if key["storage_bytes"] is None else bytes_text(key["storage_bytes"]),
        f"{refused['rate_limited']:,}",
        f"{refused['storage_limit_exceeded']:,}",
        key["name"],
    ]
