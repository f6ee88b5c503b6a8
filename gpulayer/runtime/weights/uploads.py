"""Receive a client's directory of weights. An upload can be resumed, also after a restart of the daemon."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import quote

import trio

from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused
from gpulayer.model.trees.weights import File, Manifest, Pack, Reference, digest_of_upload, validate_parts
from gpulayer.runtime.weights.fetcher import WeightFetcher
from gpulayer.runtime.weights.upload_file import UploadFile

UPLOADS_MAX = 32
PER_OWNER_MAX = 4
IDLE_SECONDS_MAX = 120.0
# A request for the state waits this long for the node to finish what it is doing.
WAIT_SECONDS = 3.0
_check = trio.from_thread.check_cancelled


def manifest_of_upload(owner: str, name: str, files: tuple[File, ...], packs: tuple[Pack, ...] = ()) -> Manifest:
    """The reference names the owner, so that knowing the digests of another owner's files gives no access to them."""
    validate_parts(files, packs, name)
    files = tuple(sorted(files, key=lambda file: file.path))
    reference = Reference("upload", f"{quote(owner, safe='')}/{name}", digest_of_upload(files, packs))
    return Manifest(reference=str(reference), files=files, is_private=True, packs=packs)


@dataclass(slots=True)
class _Upload:
    manifest: Manifest
    owner: str
    missing: dict[str, UploadFile] = field(default_factory=dict)
    writing: set[str] = field(default_factory=set)
    is_busy: bool = True
    """The node is preparing or verifying, and takes no bytes."""
    changed: trio.Event = field(default_factory=trio.Event)
    error: GpulayerError | None = None


class WeightUploads:
    def __init__(self, fetcher: WeightFetcher) -> None:
        self._fetcher = fetcher
        self._store = fetcher.store
        self._uploads: dict[str, _Upload] = {}
        # A client's file may be on a file system that hangs, which must not take all of the store's threads.
        self._copies = trio.CapacityLimiter(4)

    async def state(self, manifest: Manifest, owner: str, *, is_user: bool) -> dict[str, int] | None:
        """Begin or continue an upload. Return how much of each incomplete blob is here, or None once all is stored."""
        if manifest.key not in self._uploads and manifest.key not in self._store.sets:
            own = sum(each.owner == owner for each in self._uploads.values())
            if len(self._uploads) >= UPLOADS_MAX or own >= PER_OWNER_MAX:
                raise Refused("too many uploads of weights are in progress", hint="retry when one has ended")
            self._uploads[manifest.key] = _Upload(manifest, owner)
            self._fetcher.start_soon(self._run, self._uploads[manifest.key], is_user)
        with trio.move_on_after(WAIT_SECONDS):
            while (upload := self._uploads.get(manifest.key)) is not None:
                upload.changed.set()
                if upload.error is not None and not upload.writing:
                    raise self._uploads.pop(manifest.key).error or upload.error
                incomplete = {
                    digest: each.received for digest, each in upload.missing.items() if each.received < each.file.size
                }
                if incomplete and not upload.is_busy:
                    return incomplete
                await trio.sleep(0.01)
        return None if manifest.key in self._store.sets else {}

    async def append(self, key: str, owner: str, digest: str, offset: int, content: bytes) -> None:
        with self._writing(key, owner, digest, offset) as target:
            if offset + len(content) > target.file.size:
                raise InvalidRequest("the file is larger than it was announced", hint="begin the upload again")
            await self._fetcher.in_thread(target.write, content)

    async def copy(self, key: str, owner: str, digest: str, offset: int, secret: bytes, *, is_user: bool) -> int:
        """Append bytes from a file that a client on this host passes, and return how many."""
        with self._writing(key, owner, digest, offset) as target:
            async with self._copies:
                await self._fetcher.in_thread(partial(target.copy, secret, may_trust=not is_user))
            return target.received - offset

    @contextmanager
    def _writing(self, key: str, owner: str, digest: str, offset: int) -> Iterator[UploadFile]:
        upload = self._uploads.get(key)
        if upload is None or upload.owner != owner or digest not in upload.missing:
            raise NotFound("this node is not receiving that file", hint="begin the upload again")
        target = upload.missing[digest]
        if digest in upload.writing or offset != target.received:
            raise Refused(f"the upload of that file is at byte {target.received}", hint="ask for its state")
        upload.writing.add(digest)
        try:
            yield target
        finally:
            upload.writing.discard(digest)
            upload.changed.set()

    def _path(self, upload: _Upload, digest: str) -> Path:
        return self._store.partial(f"{upload.manifest.key}.{digest}")  # not served to peers

    async def _run(self, upload: _Upload, is_user: bool) -> None:
        manifest = upload.manifest
        in_thread = self._fetcher.in_thread
        try:
            with self._store.arriving(manifest):
                await self._fetcher.make_room(manifest, is_required=True)
                for file in {each.digest: each for each in manifest.parts}.values():
                    # A user sends every byte, which proves that they have it.
                    if is_user or not await in_thread(self._store.adopt, file, manifest, None, _check):
                        upload.missing[file.digest] = await in_thread(UploadFile, file, self._path(upload, file.digest))
                upload.is_busy = False
                if await self._verify_all(upload):
                    await self._fetcher.commit(manifest)
        except GpulayerError as error:
            upload.error = error
            await trio.sleep(IDLE_SECONDS_MAX)
            while upload.writing:  # noqa: ASYNC110
                await trio.sleep(WAIT_SECONDS)
        finally:
            if self._uploads.get(manifest.key) is upload:
                del self._uploads[manifest.key]

    async def _verify_all(self, upload: _Upload) -> bool:
        """Verify each file once it is complete. Return False if the client has gone."""
        while upload.missing:
            upload.changed = trio.Event()
            at_rest = (each for digest, each in upload.missing.items() if digest not in upload.writing)
            complete = [each for each in at_rest if each.received >= each.file.size]
            for target in complete:
                file = target.file
                accept = partial(self._store.accept, file, upload.manifest)
                if not await self._fetcher.in_thread(accept, target.path, _check, target.digest):
                    hint = "check that nothing is writing to it, and retry"
                    raise Refused(
                        f"{file.path or 'a pack of files'} arrived with the wrong checksum",
                        hint=hint,
                        code="wrong_checksum",
                    )
                del upload.missing[file.digest]
            if not complete:
                with trio.move_on_after(IDLE_SECONDS_MAX) as waited:
                    await upload.changed.wait()
                if waited.cancelled_caught and not upload.writing:  # no thread may write after the end
                    return False
        return True
