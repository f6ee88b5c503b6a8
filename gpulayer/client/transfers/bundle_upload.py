"""Upload the bundle of a submit or an update, and wait until the cluster holds it durably. Blocks."""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from msgspec.structs import replace

from gpulayer.client.connecting.transport import IdleConnections, Transport
from gpulayer.client.methods.calls import Call
from gpulayer.client.transfers.bundle_notes import ignored_note, warnings_of
from gpulayer.client.transfers.bundle_source import BundleSource, UploadProgress
from gpulayer.client.transfers.upload_node import UploadNode, retried
from gpulayer.files.transfers.bundle_pack import PackedBundle
from gpulayer.files.transfers.bundle_scan import scan
from gpulayer.files.transfers.git_tree import git_state
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.jobs.files.git import GIT_HEADER
from gpulayer.model.trees.bundle import UPLOAD_NODE_LOST
from gpulayer.model.trees.ways import BUNDLE, left_out_text
lazy from gpulayer.wire.api.responses.bundles import BundleJson

_CONNECTIONS = 4
# A node that keeps asking for the same chunk has a faulty disk.
_SENDS_PER_CHUNK_MAX = 3
# Allows the largest bundle at about 1 MB/s between two nodes.
_REPLICATION_SECONDS_MAX = 3600.0


def with_bundle[T](
    call: Call[T],
    transport: Transport,
    report: Callable[[UploadProgress], None] | None,
    check_cancelled: Callable[[], None] = lambda: None,
) -> Call[T]:
    """Upload `call.bundle`, and return the call with the bundle's digest in its specification."""
    assert call.bundle is not None

    def on_progress(progress: UploadProgress) -> None:
        check_cancelled()
        if report is not None:
            report(progress)
        elif progress.script and progress.stage == "done":
            logging.getLogger("gpulayer").warning("shipped only %s; bundle='.' ships its directory", progress.script)
        elif progress.stage == "done":
            for text in progress.warnings:
                logging.getLogger("gpulayer").warning("%s", text)

    body = cast(dict[str, Any], call.body)
    part = next((key for key in ("spec", "changes") if key in body), None)
    digest = upload(call.bundle, transport, on_progress, body if part is None else body[part])
    body = body | ({"bundle": digest} if part is None else {part: body[part] | {"bundle": digest}})
    git = None if call.bundle.script else git_state(call.bundle.directory)
    return replace(call, body=body, bundle=None, headers={**call.headers, **({GIT_HEADER: git} if git else {})})


def upload(
    source: BundleSource,
    transport: Transport,
    report: Callable[[UploadProgress], None],
    spec: Mapping[str, Any] | None = None,
) -> str:
    """Send the chunks that the node lacks, and return the bundle's digest."""
    ignored: list[str] = []
    left_out: list[str] = []
    entries = scan(
        source.directory,
        source.script,
        uses_gitignore=source.uses_gitignore,
        without=source.without,
        on_ignored=ignored.append,
        on_left_out=left_out.append,
    )
    warnings = () if source.script else tuple(warnings_of(source.directory, entries, spec or {}))
    size = sum(entry.size for entry in entries)
    files = sum(entry.kind != "directory" for entry in entries)
    progress = UploadProgress(
        stage="reading", files=files, size_bytes=size, done_bytes=0, total_bytes=size, script=source.script
    )

    def advance(count: int, **changes: Any) -> None:
        nonlocal progress
        progress = replace(progress, **{"done_bytes": progress.done_bytes + count} | changes)
        report(progress)

    def read_state(found: BundleJson) -> tuple[dict[str, int], bool]:
        return {digest: packed.size_of(digest) for digest in found["missing"]}, found["durable"]

    packed = PackedBundle(source.directory, entries, advance)
    progress = replace(progress, done_bytes=0, total_bytes=0)
    store = Call(method="POST", path=f"/v1/bundles/{packed.digest}", body={}, read=read_state)
    node = UploadNode(transport)
    sends: dict[str, int] = {}
    deadline = time.monotonic() + _REPLICATION_SECONDS_MAX
    while time.monotonic() < deadline:
        missing, is_durable = node.ask(store, sends.clear)
        if is_durable:
            lacking = filter(None, (ignored_note(ignored), left_out_text(BUNDLE, left_out)))
            advance(0, stage="done", ignored="; ".join(lacking), warnings=warnings)
            return packed.digest
        advance(
            0, stage="sending" if missing else "replicating", total_bytes=progress.total_bytes + sum(missing.values())
        )
        sends |= {digest: sends.get(digest, 0) + 1 for digest in missing}
        if max(sends.values(), default=0) > _SENDS_PER_CHUNK_MAX:
            raise GpulayerError("the node keeps losing chunks of the bundle", hint="check its disk and its log")
        if missing:
            _send_chunks(packed, missing, node, advance)
            deadline = time.monotonic() + _REPLICATION_SECONDS_MAX
    raise Unreachable("the bundle did not reach a second node within an hour", hint="see gpulayer node list")


def _send_chunks(
    packed: PackedBundle, digests: Iterable[str], node: UploadNode, on_sent: Callable[[int], None]
) -> None:
    idle: IdleConnections = []

    def send(digest: str) -> int:
        content = packed.chunk(digest)
        retried(lambda: node.send(f"/v1/chunks/{digest}", content, idle))
        return len(content)

    pool = ThreadPoolExecutor(_CONNECTIONS)
    try:
        for count in pool.map(send, digests):
            on_sent(count)
    except Refused as error:
        if error.code != UPLOAD_NODE_LOST:  # the next round finds another node
            raise
    finally:
        pool.shutdown(cancel_futures=True)
        for connection, _ in idle:
            connection.close()
