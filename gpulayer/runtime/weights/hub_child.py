"""Talk to a Hugging Face hub, in a process of its own: the library reads its settings at import, and it blocks.

The request is one line of JSON on stdin, which keeps the token out of the arguments. Each response is one line on
stdout. The process exits when stdin is closed.
"""

import json
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import cache, partial
from typing import Any
from urllib.parse import unquote

import huggingface_hub as hub
import msgspec
from huggingface_hub import constants, errors
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status  # type: ignore[attr-defined]

from gpulayer.files.serving.model_files import describe
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.trees.packs import index_of, is_worth_packing, packed
from gpulayer.model.trees.weights import (
    PACKED_FILES_MAX,
    File,
    Reference,
    fits_a_manifest,
    parse_reference,
    validate_files,
)
from gpulayer.runtime.weights.hub_ranges import WINDOW_BYTES, in_parallel
from gpulayer.runtime.weights.pack_files import hasher_of

FILES_AT_ONCE = 4
# With their directories.
LISTED_MAX = 2 * PACKED_FILES_MAX
PROGRESS_ENTRIES, PROGRESS_BYTES = 50, 2**18
# Tries without any progress. The leader retries later.
TRIES = 3
SILENCE_SECONDS_MAX = 30.0
# The wait after a 429 that names none, and the longest that is believed. The hub's windows last five minutes.
LIMIT_SECONDS, LIMIT_SECONDS_MAX = 30, 3600
_Token = str | bool | None
_responding = threading.Lock()


class RateLimited(Exception):
    def __init__(self, text: str, seconds: int) -> None:
        super().__init__(text)
        self.seconds = seconds


def _raise_if_limited(response: Any) -> None:
    """Inspect every response. The library would sleep through some 429s, for longer than the daemon waits."""
    if response.status_code != 429:
        return
    headers = response.headers
    seconds = LIMIT_SECONDS
    text = headers.get("X-Error-Message", "too many requests")
    # Every response has a header such as `RateLimit: "api";r=0;t=55`. It is the cause only if no request remains.
    if spent := re.search(r'"(\w+)"\s*;\s*r\s*=\s*0\s*;\s*t\s*=\s*(\d{1,9})', headers.get("RateLimit", "")):
        policy = re.search(r"q\s*=\s*(\d{1,18}).{0,100}?w\s*=\s*(\d+)", headers.get("RateLimit-Policy", ""))
        allowed = f" of {policy[1]} requests in {policy[2]}s" if policy else ""
        text = f"its {spent[1]!r} limit{allowed} is reached"
        seconds = int(spent[2])
    elif re.fullmatch("[0-9]{1,9}", after := headers.get("Retry-After", "")):
        seconds = int(after)
    # The hub rounds down.
    raise RateLimited(text, min(seconds + 1, LIMIT_SECONDS_MAX))


def _type_of(reference: Reference) -> str:
    return "dataset" if reference.is_data_set else "model"


def _url_of(reference: Reference, path: str) -> str:
    return hub.hf_hub_url(reference.repository, path, repo_type=_type_of(reference), revision=reference.revision)


def resolve(reference: Reference, token: _Token) -> dict[str, Any]:
    """Pin the revision, list all files, and check that the token may read them."""
    api = hub.HfApi(token=token)
    revision = unquote(reference.revision) or None
    info: hub.ModelInfo | hub.DatasetInfo
    if reference.is_data_set:  # without `expand`, the response would name every file
        info = api.dataset_info(
            reference.repository, revision=revision, timeout=SILENCE_SECONDS_MAX, expand=["sha", "gated", "private"]
        )
    else:
        info = api.model_info(reference.name, revision=revision, timeout=SILENCE_SECONDS_MAX)
    pinned = reference._replace(revision=info.sha or "")
    files = _listed(pinned, token)
    # A gated repository shows its list of files to anyone.
    if (is_private := bool(info.gated or info.private)) and files:
        largest = max(files, key=lambda each: each.size)
        hub.get_hf_file_metadata(_url_of(pinned, largest.path), token=token, timeout=SILENCE_SECONDS_MAX)
    return {"commit": info.sha, "files": files, "is_private": is_private}


def _listed(reference: Reference, token: _Token) -> list[File]:
    tree = partial(
        hub.HfApi(token=token).list_repo_tree,
        reference.repository,
        revision=reference.revision or None,
        repo_type=_type_of(reference),
    )
    with suppress(errors.EntryNotFoundError):
        files = _files_among(tree(reference.path_before_glob or None, recursive=True))
        # A path that exists is no glob, even if it has brackets.
        return [each for each in files if reference.names_literally(each.path)] or files
    # The hub lists only directories, and the path may be that of a file.
    with suppress(errors.EntryNotFoundError):
        return _files_among(tree(reference.path_before_glob.rpartition("/")[0] or None))
    return []


def _files_among(entries: Iterable[object]) -> list[File]:
    files = []
    for count, each in enumerate(entries):
        if count >= LISTED_MAX:
            raise InvalidRequest("it has too many files to list", hint="name one of its directories")
        if count % PROGRESS_ENTRIES == 0:
            _respond({"progress": True})
        if isinstance(each, hub.RepoFile):
            files.append((each.path, each.size, each.lfs.sha256 if each.lfs else each.blob_id))
    return msgspec.convert(files, list[File])


def _selected(reference: Reference, files: Iterable[File]) -> list[File]:
    return [file for file in files if reference.selects(file.path)]


class _RemoteFile:
    """Reads parts of one file. Only the first read asks the hub, which counts requests; the others go where it led.

    `get_hf_file_metadata` cannot tell that location: since release 2.8 it returns the hub's own for a file in Xet.
    """

    def __init__(self, reference: Reference, token: _Token, path: str) -> None:
        headers = build_hf_headers(token=token) | {"Accept-Encoding": "identity"}
        self._location = _url_of(reference, path), {name.lower(): value for name, value in headers.items()}

    def read(self, start: int, end: int, *, needs_ranges: bool = False) -> Iterator[bytes]:
        url, headers = self._location
        wanted = headers | {"range": f"bytes={start}-{end - 1}"}
        with hub.get_session().stream("GET", url, headers=wanted, timeout=SILENCE_SECONDS_MAX) as response:
            hf_raise_for_status(response)
            # A redirect to another host has removed the token from these headers.
            self._location = str(response.url), dict(response.request.headers)
            is_range = response.status_code == 206  # a mirror may ignore the range
            if needs_ranges and not is_range:
                raise ConnectionError(f"status {response.status_code}")
            at = start if is_range else 0
            for piece in response.iter_bytes():
                yield piece[max(0, start - at) : max(0, end - at)]
                at += len(piece)
                # A response that is read to its end leaves its connection open for the next.
                if at > end:
                    return


def _fast_content(reference: Reference, token: _Token, path: str, start: int, end: int) -> Iterator[bytes]:
    """Use several connections while that makes progress. One connection then finishes, or finds the error."""
    is_worthwhile = True
    while is_worthwhile and end - start > WINDOW_BYTES:
        before = start
        # A mirror may refuse ranges or a second connection, and a signed location expires.
        with suppress(Exception):
            for piece in _in_ranges(_RemoteFile(reference, token, path), start, end):
                start += len(piece)
                yield piece
        is_worthwhile = start - before > WINDOW_BYTES
    if start < end:
        yield from _RemoteFile(reference, token, path).read(start, end)


def _in_ranges(file: _RemoteFile, start: int, end: int) -> Iterator[bytes]:
    read = partial(file.read, needs_ranges=True)
    # The first byte comes alone, so that only one connection asks the hub.
    yield from in_parallel(read, start, start + 1)
    yield from in_parallel(read, start + 1, end)


def download(reference: Reference, token: _Token, file: File, target: str) -> str | None:
    """Append the rest of a file to `target`, in order, so that peers can copy it meanwhile. Return its digest."""
    hasher = hasher_of(file.digest, file.size)
    with suppress(FileNotFoundError), open(target, "rb") as earlier:
        while piece := earlier.read(2**20):
            hasher.update(piece)
    try:
        _append(reference, token, file.path, file.size, target, 0, hasher.update)
    except errors.HfHubHTTPError:
        # A hub may serve such a file only through Xet, which neither resumes nor writes in order.
        if file.size <= constants.MAX_HTTP_DOWNLOAD_SIZE or os.path.getsize(target):
            raise
        _download_with_xet(reference, token, file.path, target)
        return None
    return hasher.hexdigest()


def _download_with_xet(reference: Reference, token: _Token, path: str, target: str) -> None:
    found = hub.hf_hub_download(
        reference.repository,
        path,
        repo_type=_type_of(reference),
        revision=reference.revision,
        token=token,
        local_dir=f"{target}.xet",
    )
    os.replace(found, target)
    shutil.rmtree(f"{target}.xet")


def download_pack(reference: Reference, token: _Token, files: Sequence[File], target: str) -> None:
    index = index_of(files)
    with open(target, "ab") as file:
        file.write(index[file.tell() :])
    begin = len(index)
    for each in files:
        _append(reference, token, each.path, each.size, target, begin)
        begin += each.size


def _append(
    reference: Reference,
    token: _Token,
    path: str,
    size: int,
    target: str,
    begin: int,
    on_written: Callable[[bytes], None] = lambda _: None,
) -> None:
    """Complete a file that begins at byte `begin` of `target`."""
    failures = 0
    with open(target, "ab", buffering=0) as file:
        while (start := file.tell()) < begin + size:
            try:
                for piece in _fast_content(reference, token, path, start - begin, size):
                    while piece:
                        count = file.write(piece)
                        on_written(piece[:count])
                        piece = piece[count:]
                if file.tell() < begin + size:
                    raise ConnectionError(f"{path} ended after {file.tell() - begin} of {size} bytes")
            except Exception as error:
                failures = failures + 1 if file.tell() == start else 0
                if failures >= TRIES or _code_of(error) not in ("hub_unreachable", "hub_failed"):
                    raise


def _code_of(error: Exception) -> str:
    status = getattr(getattr(error, "response", None), "status_code", 0)
    for kind, code in (
        (RateLimited, "rate_limited"),
        (errors.GatedRepoError, "gated"),
        (errors.RevisionNotFoundError, "no_revision"),
        (errors.RepositoryNotFoundError | errors.HFValidationError, "no_model"),
        (ValueError | LookupError | TypeError, "malformed"),
    ):
        if isinstance(error, kind):
            return code
    if status in (401, 402, 403):
        return "denied"
    if status == 404:
        return "no_model"
    if status >= 500:
        return "hub_failed"
    is_local = isinstance(error, OSError) and error.errno is not None and not isinstance(error, ConnectionError)
    return "storage_failed" if is_local else "hub_unreachable"


def _text_of(error: Exception) -> str:
    """Return the hub's own reason, or else the first line of the library's."""
    if (response := getattr(error, "response", None)) is not None:
        reason = response.headers.get("X-Error-Message") or getattr(error, "server_message", None)
        return str(reason or f"status {response.status_code}").splitlines()[0]
    return (getattr(error, "strerror", None) or str(error).strip() or type(error).__name__).splitlines()[0]


def _respond(response: object) -> None:
    with _responding:
        print(json.dumps(msgspec.to_builtins(response)), flush=True)


def _joined_with_progress(pieces: Iterable[bytes]) -> bytes:
    content = bytearray()
    report_at = 0
    for piece in pieces:
        content += piece
        if len(content) > report_at:
            report_at = len(content) + PROGRESS_BYTES
            _respond({"progress": True})
    return bytes(content)


def _download_all(reference: Reference, token: _Token, wanted: Sequence[tuple[str, str, int, str]]) -> None:
    """Each item has a digest, a path, a size and a target. A pack has no path, and its files must be listed again."""
    has_packs = any(not path for _, path, _, _ in wanted)
    packs = packed(_selected(reference, _listed(reference, token)))[1] if has_packs else {}
    files_of = {pack.digest: files for pack, files in packs.items()}
    pool = ThreadPoolExecutor(FILES_AT_ONCE)
    futures = {}
    for digest, path, size, target in wanted:
        if path:
            futures[pool.submit(download, reference, token, File(path, size, digest), target)] = digest
        elif digest in files_of:
            futures[pool.submit(download_pack, reference, token, files_of[digest], target)] = digest
        else:
            raise ValueError("it now lists other files for the same commit")
    for future in as_completed(futures):
        _respond({"done": futures[future], "digest": future.result()})


def _serve(request: dict[str, Any]) -> None:
    reference = parse_reference(request["reference"])
    token = request["token"]
    hub.get_session().event_hooks["response"].append(_raise_if_limited)
    if "download" in request:
        _download_all(reference, token, request["download"])
        return
    found = resolve(reference, token)
    selected = _selected(reference, found["files"])
    if request.get("describe") is None:
        found["files"] = selected
        # A model that needs no packs gets none, because nodes may hold it from a release that had none.
        if is_worth_packing(selected) if reference.is_data_set else not fits_a_manifest(selected):
            validate_files(selected, "the selection")
            found["files"], packs = packed(selected)
            found["packs"] = list(packs)
    else:
        file_at = cache(partial(_RemoteFile, reference._replace(revision=found["commit"]), token))
        sizes = {file.path: file.size for file in selected}
        facts = describe(
            sizes,
            lambda path, start, end: _joined_with_progress(file_at(path).read(start, end)),
            request["describe"],
            is_filtered=bool(reference.patterns),
        )
        found["facts"] = msgspec.to_builtins(facts)
    _respond(found)


def _exit_with_parent() -> None:
    os.read(0, 1)
    os._exit(1)


def main() -> None:
    request = json.loads(sys.stdin.buffer.readline())
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        _serve(request)
    except GpulayerError as error:
        _respond({"error": "invalid", "text": error.message, "hint": error.hint})
    except Exception as error:  # noqa: BLE001  # the daemon reports it
        wait = {"seconds": error.seconds} if isinstance(error, RateLimited) else {}
        _respond({"error": _code_of(error), "text": _text_of(error), **wait})
    os._exit(0)  # without waiting for the other downloads


if __name__ == "__main__":
    main()
