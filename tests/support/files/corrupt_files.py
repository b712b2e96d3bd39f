"""A node whose object storage has a corrupt file."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.api.cluster_calls import call
from support.files.stored_files import content
from support.machine.waiting import wait_until
from support.media import b64
from support.nodes.processes import RunningNode, running_node


def with_image(photo: bytes, **fields: object) -> dict[str, object]:
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{b64(photo)}"}}
    return {"message": {"role": "user", "content": [image]}, **fields}


@contextmanager
def node_with_corrupt_file(folder: Path) -> Iterator[tuple[RunningNode, bytes]]:
    """A process, and the original content of the only file of its context `chat`."""
    photo = content(5)  # So large that its shard is flushed, and it moves, at once.
    objects = folder / "objects"
    objects.mkdir()
    with running_node(folder / "data", "--shards", "1", "--files-url", objects.as_uri()) as node:
        call(f"{node.url}/v1/contexts/chat/messages?create=true", "POST", with_image(photo))

        def is_lost() -> bool:
            for path in objects.glob("*/0/*"):
                path.write_bytes(b"wrong")
            return call(f"{node.url}/v1/contexts/chat/tail")[0] == 503

        wait_until(is_lost, "the file to be only in the folder", every_s=0.1)
        yield node, photo
