"""Upload the local directories among a request's weights. Blocks."""

import os
import re
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from gpulayer.client.connecting.transport import IdleConnections, Transport
from gpulayer.client.methods.calls import Call, document, post
from gpulayer.client.transfers.bundle_source import UploadProgress
from gpulayer.client.transfers.digest_cache import DigestCache
from gpulayer.client.transfers.upload_node import UploadNode, retried
from gpulayer.files.weights.pack_stream import pack_pieces
from gpulayer.files.weights.weight_scan import directory_of, hashed, opened, sizes_in
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused, Unreachable
from gpulayer.model.trees.packs import is_worth_packing, packed
from gpulayer.model.trees.ways import WEIGHTS, left_out_text
from gpulayer.model.trees.weights import (
    File,
    Pack,
    Reference,
    digest_of_upload,
    fits_a_manifest,
    parse_reference,
)
lazy from gpulayer.wire.api.responses.models import WeightUploadJson

if sys.platform == "linux":
    lazy from gpulayer.files.transfers.passed_files import offered

_FILES_AT_ONCE = 4
_REQUEST_BYTES = 2**20
_PASSED_BYTES_MIN = 2**24
# One task hashes files until it has this many, or this many bytes.
_BATCH_FILES, _BATCH_BYTES = 1000, 2**24
# Rounds in which the node wanted bytes, but had no more of them than before.
_FUTILE_ROUNDS_MAX = 5


def with_weights[T](
    call: Call[T],
    transport: Transport,
    report: Callable[[UploadProgress], None] | None,
    check_cancelled: Callable[[], None] = lambda: None,
    *,
    sends: bool = True,
) -> Call[T]:
    """Upload `call.local_weights`, and return the call with the references that the cluster has given them."""
    uploaded = {
        each: _Upload(parse_reference(each), transport, report if sends else None, check_cancelled).run(sends=sends)
        for each in call.local_weights
    }

    def rewritten(part: dict[str, Any]) -> dict[str, Any]:
        changed: dict[str, Any] = {key: rewritten(part[key]) for key in ("spec", "changes") if key in part}
        if part.get("weights"):
            changed["weights"] = [uploaded.get(each, each) for each in part["weights"]]
        return part | changed | ({"reference": uploaded[part["reference"]]} if "reference" in part else {})

    return replace(call, body=rewritten(cast(dict[str, Any], call.body)), local_weights=())


class _Upload:
    def __init__(
        self,
        reference: Reference,
        transport: Transport,
        report: Callable[[UploadProgress], None] | None,
        check_cancelled: Callable[[], None],
    ) -> None:
        self._reference = reference
        self._transport = transport
        self._node = UploadNode(transport)
        self._report = report
        self._check = check_cancelled
        self._left_out: list[str] = []
        self._sizes = sizes_in(reference, self._left_out.append)
        size = sum(self._sizes.values())
        self._progress = UploadProgress(
            stage="reading", files=len(self._sizes), size_bytes=size, done_bytes=0, total_bytes=size, what="weights"
        )
        self._done_bytes = 0
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        self._packs: dict[Pack, Sequence[File]] = {}
        self._cache = DigestCache(reference)
        self._may_share_host = True

    def run(self, *, sends: bool) -> str:
        files = self._hashed()
        if self._should_pack(files):
            files, self._packs = packed(files)
        state: Call[WeightUploadJson] = post("/v1/weight-uploads", self._body(files))
        by_digest = {each.digest: each for each in (*files, *self._packs)}
        rounds = list[int]()
        self._done_bytes = 0
        while not (found := self._ask(state, rounds.clear))["stored"] and sends:
            left = sum(by_digest[digest].size - offset for digest, offset in found["offsets"].items())
            rounds += [left] if left else []
            if left and rounds.count(left) > _FUTILE_ROUNDS_MAX:
                raise GpulayerError("the node keeps losing the uploaded weights", hint="check its disk and its log")
            self._show(stage="sending" if left else "verifying", total_bytes=self._done_bytes + left)
            self._in_parallel(
                [partial(self._send, found["key"], by_digest[each], at) for each, at in found["offsets"].items()]
            )
        self._show(stage="done", ignored=left_out_text(WEIGHTS, self._left_out))
        return found["reference"]

    def _hashed(self) -> Sequence[File]:
        known = self._cache.files = {path: each for path, each in self._cache.files.items() if path in self._sizes}
        try:
            works = [partial(hashed, self._reference, paths, known, self._count) for paths in self._batches()]
            return [file for batch in self._in_parallel(works) for file in batch]
        finally:
            self._cache.save()

    def _batches(self) -> Iterator[list[str]]:
        batch = list[str]()
        size = 0
        for path, more in self._sizes.items():
            batch.append(path)
            if (size := size + more) >= _BATCH_BYTES or len(batch) >= _BATCH_FILES:
                yield batch
                batch = []
                size = 0
        yield batch

    def _should_pack(self, files: Sequence[File]) -> bool:
        if not is_worth_packing(files):
            return False
        if not fits_a_manifest(files):
            return True
        # Packs would change the reference of files that the cluster knows from a release that had none.
        unpacked = f"@{digest_of_upload(files)}"
        return not any(each["reference"].endswith(unpacked) for each in self._get("/v1/weights")["weights"])

    def _get(self, path: str) -> Any:
        return retried(lambda: self._transport.call(Call(path=path, read=document)))

    def _body(self, files: Sequence[File]) -> dict[str, Any]:
        name = re.sub("[^A-Za-z0-9_.-]", "-", os.path.basename(directory_of(self._reference)))[:96] or "weights"
        listed = [{"path": each.path, "size": each.size, "sha256": each.digest} for each in files]
        packs = [
            {"size": each.size, "digest": each.digest, "files": each.files, "disk_bytes": each.disk_bytes}
            for each in self._packs
        ]
        return {"name": name, "files": listed} | ({"packs": packs} if packs else {})

    def _ask(self, state: Call[WeightUploadJson], on_restart: Callable[[], None]) -> WeightUploadJson:
        try:
            return self._node.ask(state, on_restart)
        except Refused as error:
            if error.code == "wrong_checksum":
                self._cache.forget()
            raise

    def _pass(self, key: str, file: File, offset: int) -> int:
        """Have a node on this host copy a file by itself, and return how far that has got."""
        if sys.platform == "linux":
            known = self._cache.files.get(file.path)
            path = f"/v1/weight-uploads/{key}/{file.digest}/copy"
            with (
                suppress(GpulayerError),
                opened(self._reference, file.path) as source,
                offered(source.fileno(), known.stamp if known else "") as secret,
            ):
                while offset < file.size:
                    count = self._node.call(post(path, {"secret": secret.hex(), "offset": offset}))["bytes"]
                    offset += count
                    self._count(count)
        self._may_share_host &= offset == file.size
        return offset

    def _send(self, key: str, file: File, offset: int) -> None:
        if self._may_share_host and file.size >= _PASSED_BYTES_MIN and not isinstance(file, Pack):
            offset = self._pass(key, file, offset)
        idle: IdleConnections = []
        try:
            # The next round finds out how much has arrived, and reports any lasting problem.
            with suppress(Unreachable, NotFound, Refused), closing(self._pieces(file, offset)) as pieces:
                for content in pieces:
                    self._node.send(f"/v1/weight-uploads/{key}/{file.digest}?offset={offset}", content, idle)
                    offset += len(content)
                    self._count(len(content))
        finally:
            for connection, _ in idle:
                connection.close()

    def _pieces(self, file: File, offset: int) -> Generator[bytes]:
        if isinstance(file, Pack):
            yield from pack_pieces(directory_of(self._reference), self._packs[file], offset, _REQUEST_BYTES)
            return
        with opened(self._reference, file.path, offset) as source:
            while offset < file.size:
                if not (content := source.read(min(_REQUEST_BYTES, file.size - offset))):
                    raise InvalidRequest(f"weights: {file.path} changed during the upload", hint="retry")
                yield content
                offset += len(content)

    def _count(self, count: int) -> None:
        if self._has_ended.is_set():
            raise GpulayerError("the upload was interrupted")
        with self._lock:
            self._done_bytes += count

    def _in_parallel[T](self, works: Sequence[Callable[[], T]]) -> list[T]:
        """Run the functions in threads, while this one reports the progress."""
        pool = ThreadPoolExecutor(_FILES_AT_ONCE)
        results = []
        try:
            for future in [pool.submit(each) for each in works]:
                while not future.done():
                    with suppress(TimeoutError):
                        future.exception(0.1)
                    self._show()
                results.append(future.result())
        except BaseException:
            self._has_ended.set()
            raise
        finally:
            pool.shutdown(cancel_futures=True)
        return results

    def _show(self, **changes: Any) -> None:
        self._check()
        self._progress = replace(self._progress, done_bytes=self._done_bytes, **changes)
        if self._report is not None:
            self._report(self._progress)
