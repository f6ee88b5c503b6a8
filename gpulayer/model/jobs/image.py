"""Container images: references, the content that a revision is pinned to, and a node's engine."""

import re
import zlib
from typing import Literal, TypeAlias

from msgspec import Struct

Pull: TypeAlias = Literal["missing", "always"]
REFERENCE_CHARS_MAX = 512
# [HOST[:PORT]/]NAME[:TAG][@DIGEST]. The first character is never `-`, so an engine cannot mistake it for an option.
REFERENCE_PATTERN = (
    r"(?:(?:[A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9a-fA-F:]+\])(?::[0-9]{1,5})?/)?"
    r"[a-z0-9][a-z0-9._-]*(?:/[a-z0-9][a-z0-9._-]*)*"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?"
    r"(?:@sha256:[0-9a-f]{64})?"
)
# Engines read variables from a file, in which other names could be comments or patterns.
VARIABLE_PATTERN = r"[A-Za-z_][A-Za-z0-9_.-]*"
READ_ONLY = ":ro"


class ImagePin(Struct, frozen=True, kw_only=True):
    """The content that a reference named on the first node that resolved it."""

    id: str
    """The engine's image id, `sha256:…`. It survives a push, a save and a load, which a digest does not."""
    digest: str = ""
    """`NAME@sha256:…`, by which other nodes pull it; empty for an image that comes from no registry."""
    content: str = ""
    """A hash of the layers and the settings. Unlike the id, it is the same in Docker's containerd store."""

    def __str__(self) -> str:
        return self.digest or self.id


class WantedImage(Struct, frozen=True, kw_only=True):
    """The image of one revision of a job."""

    reference: str
    revision: int
    pull: Pull = "missing"
    pin: ImagePin | None = None

    @property
    def key(self) -> str:
        """Its entry in `Containers.images`."""
        return image_key(self.reference if self.pin is None else self.pin.id)


class Containers(Struct, frozen=True, kw_only=True):
    """A node's container engine."""

    engine: str
    """`podman` or `docker`."""
    version: str = ""
    error: str = ""
    """Why the engine is unusable; empty if it works."""
    images: tuple[str, ...] = ()
    """The sorted `image_key` of each name and id of the node's most recent images."""

    def __str__(self) -> str:
        return f"{self.engine} {self.version}".strip() + (f" (unusable: {self.error})" if self.error else "")


def is_reference(text: str) -> bool:
    return len(text) <= REFERENCE_CHARS_MAX and re.fullmatch(REFERENCE_PATTERN, text) is not None


def image_key(name: str) -> str:
    """Return a short hash of an image id or a reference.

    It ignores the registry and the namespace, because each engine completes short names in its own way.
    """
    last = name.rpartition("@")[2].rpartition("/")[2]
    return f"{zlib.crc32((last if ':' in last else f'{last}:latest').encode()):08x}"


def repository_of(reference: str) -> str:
    """Return a reference without its tag and digest."""
    head, slash, last = reference.partition("@")[0].rpartition("/")
    return head + slash + last.partition(":")[0]


def has_program(argv: tuple[str, ...]) -> bool:
    """Return whether a command replaces the image's entry point. Otherwise it is a list of arguments for it."""
    return bool(argv) and not argv[0].startswith("-")
