"""Make, pack and store small trees."""

from gpulayer.files.transfers.bundle_pack import PackedBundle
from gpulayer.files.transfers.bundle_scan import scan


def tree(root, files):
    for path, content in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content if isinstance(content, bytes) else content.encode())
    return root


def pack(directory):
    return PackedBundle(str(directory), scan(str(directory)))


def stored(store, packed):
    """Copy the missing chunks, and return their total size."""
    sent = 0
    while missing := store.missing(packed.digest):
        for digest in missing:
            store.write(digest, packed.chunk(digest))
            sent += packed.size_of(digest)
    return sent


def files_in(directory):
    return {entry.path for entry in scan(str(directory)) if entry.kind != "directory"}
