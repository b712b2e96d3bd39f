"""Reads and writes backup files in a local folder, S3, GCS or Azure, using the obstore library.

The storage only has to support put, get, list and delete, with read-after-write consistency. The
backup code tolerates incomplete listings and detects corrupt downloads.
"""

import asyncio
import os
import re
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

from obstore import exceptions
from obstore.store import LocalStore, from_url

from context_node.jobs.backup.errors import AccessDenied, BackupError, BackupFailed, BackupRefused

if TYPE_CHECKING:
    from obstore import GetOptions, ObjectMeta, PutResult
    from obstore.store import ClientConfig, ObjectStore, RetryConfig

RETRY_S: Final = 60.0
"""Seconds for which a failing request to the backup's bucket is retried."""

FIRST_RETRY_S: Final = 3.0
"""How long, in seconds, to retry the first request to a bucket. It is short, so that a wrong
endpoint or certificate is reported quickly."""

VERSIONS_PROBE: Final = "versioning-probe"
"""The file that `may_keep_versions` writes and deletes."""

_SCHEMES: Final = ("s3", "gs", "az")
_MISTYPED: Final = re.compile(r"(?i)(s3|gs|az)(:|//)|\s*$")
"""Matches backup locations that are probably mistakes: a mistyped bucket URL such as `s3:backups`,
or an empty string. Taken as folder names, these would silently put the backup on the local disk."""
_ENDPOINTS: Final = (
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AZURE_STORAGE_ENDPOINT",
    "GOOGLE_BASE_URL",
)
_SECRET_NAME: Final = re.compile(r"(AWS|AZURE|GOOGLE)_.*(KEY|SECRET|TOKEN).*", re.DOTALL)
_URL_SECRET: Final = re.compile(r"(?<=://)[^/\s]*@|\?[^\s)\"?=]*=[^\s)\"]*")


class NoFolder(BackupRefused):
    """The local folder that should hold the backups does not exist."""


class FileInfo(NamedTuple):
    """The path, size and modification time of a file in a backup destination."""

    path: str
    bytes: int
    modified_at_ms: int
    """When the file was written, in Unix milliseconds by the storage service's clock."""


class Destination:
    """A folder or bucket that stores backups. Methods raise `BackupFailed`, or `BackupRefused` if a
    retry cannot help, as with wrong credentials."""

    def __init__(
        self,
        store: ObjectStore,
        url: str,
        secrets: tuple[str, ...] = (),
        first: ObjectStore | None = None,
        with_checksums: ObjectStore | None = None,
    ) -> None:
        """Wrap the obstore client `store`.

        `first` is an optional client with fewer retries. It is used until a request succeeds, so
        that wrong settings fail fast. `secrets` are strings to redact from error messages.
        `with_checksums` is a client for an S3 bucket that demands them.
        """
        self.url = url
        self._with_checksums = with_checksums
        self._store = store if first is None else first
        self._later_store, self._quick_store = store, self._store
        self._secrets = secrets

    def adopt(self, other: Destination) -> None:
        """Switch to the newer credentials of `other`, which must have the same URL."""
        self._store, self._later_store = other._store, other._later_store
        self._quick_store, self._with_checksums = other._quick_store, other._with_checksums
        self._secrets = tuple({*self._secrets, *other._secrets})

    async def put(self, path: str, data: bytes) -> None:
        """Write a file atomically and durably."""
        await self._put(path, data)

    async def _put(self, path: str, data: bytes) -> PutResult:
        with self._errors(f"write {path} to"):
            try:
                # A multipart upload that is killed would leave parts which no listing shows.
                return await self._store.put_async(path, data, use_multipart=False)
            except exceptions.BaseError as error:
                # Object Lock demands this header, and some other S3 servers refuse it.
                if self._with_checksums is None or "x-amz-checksum-" not in str(error):
                    raise
                self._store = self._later_store = self._with_checksums
                return await self._store.put_async(path, data, use_multipart=False)

    async def get(self, path: str, stop: int | None = None, start: int = 0) -> bytes | None:
        """Return a file's content, or only `content[start:stop]` if `stop` is given. Returns None
        if the file does not exist."""
        with self._errors(f"read {path} from"), suppress(FileNotFoundError):
            if stop is not None:
                return bytes(await self._store.get_range_async(path, start=start, end=stop))
            return bytes(await (await self._store.get_async(path)).bytes_async())
        return None

    async def info(self, path: str) -> FileInfo | None:
        """Return a file's size and modification time, or None if it does not exist."""
        with self._errors(f"read {path} from"), suppress(FileNotFoundError):
            return _info(await self._store.head_async(path))
        return None

    async def files(self, folder: str) -> AsyncGenerator[FileInfo]:
        """List the files under a folder of the backup storage, in any order.

        The storage service may omit files from a listing, so an unlisted file may still exist.
        """
        with self._errors("list"):
            async for page in self._store.list(folder, chunk_size=1000):
                for meta in page:
                    yield _info(meta)

    async def delete(self, path: str) -> None:
        """Remove a file, if it exists."""
        with self._errors(f"delete {path} from"), suppress(FileNotFoundError):
            await self._store.delete_async(path)

    async def may_keep_versions(self) -> bool:
        """Return whether deleted files may stay as old versions, because versioning is on or only
        suspended. obstore can neither list nor delete versions, and cannot read a bucket's
        configuration. So this deletes a file, and asks for its version."""
        version = (await self._put(VERSIONS_PROBE, b"probe"))["version"]
        await self.delete(VERSIONS_PROBE)
        with self._errors(f"read {VERSIONS_PROBE} from"), suppress(FileNotFoundError):
            try:
                # With suspended versioning, S3 puts a delete marker in place of the version "null".
                options: GetOptions = {"version": version or "null"}
                await self._quick_store.get_async(VERSIONS_PROBE, options=options)
            except exceptions.BaseError as error:
                if "status code: 405" in str(error):  # That is a delete marker.
                    return True
                if re.search("status code: (400|501)", str(error)):  # The server has no versions.
                    return False
                if not isinstance(error, exceptions.PermissionDeniedError):
                    raise
            return version is not None
        return False

    async def delete_partial_files(self, folder: str) -> None:
        """Delete the temporary files that interrupted writes left in a local folder. Does nothing
        for a bucket. Call it only when nothing is writing to the folder."""

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (exceptions.BaseError, OSError) as error:
            raise self._translated(error, f"Cannot {action} {self.url}") from None
        self._store = self._later_store

    def _translated(self, error: Exception, what: str) -> BackupError:
        reason = _reason(error, self._secrets)
        if isinstance(
            error,
            exceptions.PermissionDeniedError | exceptions.UnauthenticatedError | PermissionError,
        ) or re.search(r"status code: 40[13]|Permission denied", reason):
            return AccessDenied(f"{what}: access is denied; check the credentials. {reason}")
        if re.search(r"NoSuchBucket|ContainerNotFound", reason):
            return BackupRefused(f"{what}: the bucket does not exist; create it first.")
        if "invalid peer certificate" in str(error).lower() or "InvalidCertificate" in str(error):
            return BackupRefused(
                f"{what}: its certificate is not trusted; set AWS_CA_BUNDLE or SSL_CERT_FILE to"
                " the file of its CA."
            )
        if re.search(r"169\.254\.169\.254|metadata\.google\.internal", reason):
            return BackupFailed(
                f"{what}: the environment has no credentials, and the cloud's metadata service gave"
                f" none. {reason}"
            )
        return BackupFailed(f"{what}: {reason}")


class Folder(Destination):
    """Backup storage in a local folder. Unlike the underlying obstore library, it fsyncs each file
    and can clean up partly written ones."""

    def __init__(self, root: Path) -> None:
        super().__init__(LocalStore(root), str(root))
        self._root = root

    async def put(self, path: str, data: bytes) -> None:
        if folder := Path(path).parent.parts[:1]:
            # The root may have existed, open to all users, and obstore gives them access too.
            with self._errors(f"write {path} to"):
                await asyncio.to_thread(self._root.joinpath(*folder).mkdir, 0o770, exist_ok=True)
        await super().put(path, data)
        with self._errors(f"write {path} to"), suppress(FileNotFoundError):  # pruned since
            await asyncio.to_thread(self._sync, Path(path))

    async def may_keep_versions(self) -> bool:
        return False

    async def delete_partial_files(self, folder: str) -> None:
        with self._errors(f"clean {folder} in"):
            # obstore writes to NAME#NUMBER, and then renames the file.
            for unfinished in (self._root / folder).glob("*#*"):
                unfinished.unlink(missing_ok=True)
        with suppress(OSError):
            (self._root / folder).rmdir()  # only if it is empty

    def _sync(self, path: Path) -> None:
        # A new file is durable only once the directories that lead to it are synced too.
        for each in (path, *path.parents):
            descriptor = os.open(self._root / each, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def open_destination(
    url: str,
    environment: Mapping[str, str],
    *,
    create: bool = False,
    credentials: Mapping[str, str] | None = None,
) -> Destination:
    """Open the storage for backups. Raises `BackupRefused` if it cannot be used.

    Args:
        url: A local folder, or an `s3://`, `gs://` or `az://` URL.
        environment: Should be `os.environ`, to match what the cloud storage library reads.
        create: Create the folder if it is missing.
        credentials: Values that override those in `environment`.
    """
    scheme, is_url, rest = url.partition("://")
    is_folder = scheme == "file" if is_url else not _MISTYPED.match(url)
    if is_folder:
        return _folder(Path(rest if is_url else url).absolute(), create)
    if scheme not in _SCHEMES or re.search(r"[@?#]", rest) or not urlsplit(url).netloc:
        raise BackupRefused(
            "A destination is a folder, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or"
            " az://CONTAINER/PREFIX. Credentials and the endpoint come from the environment."
        )
    credentials = credentials or {}
    environment = {**environment, **credentials}
    secrets = tuple(
        value
        for name, value in environment.items()
        if _SECRET_NAME.fullmatch(name) and len(value) >= 8
    )
    try:
        options = _client_options(environment)
        config: Any = {name: value for name, value in credentials.items() if _is_known(url, name)}
        checksums: Any = {}
        if scheme == "s3":
            # Files are deleted one by one, and not every S3 server has the request for many.
            config["AWS_DISABLE_BULK_DELETE"] = "true"
            checksums["AWS_CHECKSUM_ALGORITHM"] = "sha256"
        connect = partial(from_url, url.rstrip("/"), client_options=options)
        store = connect(config=config, retry_config=_retries(RETRY_S))
        first = connect(config=config, retry_config=_retries(FIRST_RETRY_S))
        with_checksums = connect(config=config | checksums, retry_config=_retries(RETRY_S))
    except (exceptions.BaseError, OSError, ValueError) as error:
        raise BackupRefused(f"Cannot use {url}: {_reason(error, secrets)}") from None
    return Destination(store, url, secrets, first, with_checksums)


def _is_known(url: str, variable: str) -> bool:
    """Return whether the library obstore accepts a setting, such as `AWS_REGION`, for the storage
    service at `url`. Passing it an unknown setting is an error."""
    config: Any = {variable: ""}
    try:
        from_url(url, config=config)
    except exceptions.BaseError as error:
        return not isinstance(error, exceptions.UnknownConfigurationKeyError)
    return True


def _info(meta: ObjectMeta) -> FileInfo:
    return FileInfo(meta["path"], meta["size"], int(meta["last_modified"].timestamp() * 1000))


def _folder(root: Path, create: bool) -> Folder:
    try:
        if create:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise BackupRefused(f"Cannot create the folder {root}: {error.strerror}.") from None
    if not root.is_dir():
        raise NoFolder(f"There is no folder {root}.")
    return Folder(root)


def _client_options(environment: Mapping[str, str]) -> ClientConfig:
    options: ClientConfig = {"timeout": timedelta(minutes=5), "read_timeout": timedelta(seconds=30)}
    if any(environment.get(name, "").startswith("http://") for name in _ENDPOINTS):
        options["allow_http"] = True
    if bundle := environment.get("AWS_CA_BUNDLE") or environment.get("SSL_CERT_FILE"):
        options["root_certificate"] = Path(bundle).read_bytes()
    return options


def _retries(retry_s: float) -> RetryConfig:
    return {
        "max_retries": 100,
        "retry_timeout": timedelta(seconds=retry_s),
        "backoff": {
            "init_backoff": timedelta(seconds=0.1),
            "max_backoff": timedelta(seconds=3),
            "base": 2,
        },
    }


def _reason(error: Exception, secrets: tuple[str, ...]) -> str:
    """The text of an error without obstore's debug output, and without credentials."""
    text = str(error).partition("\n\nDebug source:")[0]
    # An S3 error repeats the signed request after its message.
    before, _, xml = text.partition("<?xml")
    code, message = re.search("<Code>([^<]*)<", xml), re.search("<Message>([^<]*)<", xml)
    if code and message:
        text = f"{before}{code[1]}: {message[1]}"
    for secret in secrets:
        text = text.replace(secret, "***")
    return " ".join(_URL_SECRET.sub("", text).split())
