"""Talk to a Hugging Face hub, in a process of its own: the library reads its settings at import, and it blocks.

The request is one line of JSON on stdin, which keeps the token out of the arguments. Each response is one line on
stdout. The process exits when stdin is closed.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from itertools import islice
from typing import Any

import huggingface_hub as hub
import msgspec
from huggingface_hub import constants, errors
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status  # type: ignore[attr-defined]

from gpulayer.files.model_files import describe
from gpulayer.model.errors import GpulayerError
from gpulayer.model.weights import Reference, parse_reference

FILES_AT_ONCE = 4
LISTED_MAX = 100_000
# Tries without any progress. The leader retries later.
TRIES = 3
SILENCE_SECONDS_MAX = 30.0
# The wait after a 429 that names none, and the longest that is believed. The hub's windows last five minutes.
LIMIT_SECONDS, LIMIT_SECONDS_MAX = 30, 3600
_Token = str | bool | None


class RateLimited(Exception):
    def __init__(self, text: str, seconds: int) -> None:
        super().__init__(text)
        self.seconds = seconds


def _raise_if_limited(response: Any) -> None:
    """Inspect every response. The library would sleep through some 429s, for longer than the daemon waits."""
    if response.status_code != 429:
        return
    headers, seconds = response.headers, LIMIT_SECONDS
    text = headers.get("X-Error-Message", "too many requests")
    # Every response has a header such as `RateLimit: "api";r=0;t=55`. It is the cause only if no request remains.
    if spent := re.search(r'"(\w+)"\s*;\s*r\s*=\s*0\s*;\s*t\s*=\s*(\d{1,9})', headers.get("RateLimit", "")):
        policy = re.search(r"q\s*=\s*(\d+).*?w\s*=\s*(\d+)", headers.get("RateLimit-Policy", ""))
        allowed = f" of {policy[1]} requests in {policy[2]}s" if policy else ""
        text, seconds = f"its {spent[1]!r} limit{allowed} is reached", int(spent[2])
    elif re.fullmatch("[0-9]{1,9}", after := headers.get("Retry-After", "")):
        seconds = int(after)
    # The hub rounds down.
    raise RateLimited(text, min(seconds + 1, LIMIT_SECONDS_MAX))


def resolve(reference: Reference, token: _Token) -> dict[str, Any]:
    """Pin the revision, list all files, and check that the token may read them."""
    api = hub.HfApi(token=token)
    info = api.model_info(reference.name, revision=reference.revision or None, timeout=SILENCE_SECONDS_MAX)
    tree = islice(api.list_repo_tree(reference.name, recursive=True, revision=info.sha), LISTED_MAX)
    files = [
        (each.path, each.size, each.lfs.sha256 if each.lfs else each.blob_id)
        for each in tree
        if isinstance(each, hub.RepoFile)
    ]
    # A gated repository shows its list of files to anyone.
    if (is_private := bool(info.gated or info.private)) and files:
        largest = max(files, key=lambda each: each[1])[0]
        hub.get_hf_file_metadata(hub.hf_hub_url(reference.name, largest, revision=info.sha), token=token)
    return {"commit": info.sha, "files": files, "is_private": is_private}


def _content(reference: Reference, token: _Token, path: str, start: int, end: int) -> Iterator[bytes]:
    url = hub.hf_hub_url(reference.name, path, revision=reference.revision)
    headers = build_hf_headers(token=token) | {"Accept-Encoding": "identity", "Range": f"bytes={start}-{end - 1}"}
    with hub.get_session().stream("GET", url, headers=headers, timeout=SILENCE_SECONDS_MAX) as response:
        hf_raise_for_status(response)
        at = start if response.status_code == 206 else 0  # a mirror may ignore the range
        for piece in response.iter_bytes():
            yield piece[max(0, start - at) : end - at]
            if (at := at + len(piece)) >= end:
                return


def download(reference: Reference, token: _Token, path: str, size: int, target: str) -> None:
    """Append the rest of a file to `target`, in order, so that peers can copy it meanwhile."""
    if size > constants.MAX_HTTP_DOWNLOAD_SIZE:  # only Xet serves it, and not in order
        found = hub.hf_hub_download(
            reference.name, path, revision=reference.revision, token=token, local_dir=f"{target}.xet"
        )
        os.replace(found, target)
        shutil.rmtree(f"{target}.xet")
        return
    failures = 0
    with open(target, "ab", buffering=0) as file:
        while (start := file.tell()) < size:
            try:
                for piece in _content(reference, token, path, start, size):
                    while piece:
                        piece = piece[file.write(piece) :]
                if file.tell() < size:
                    raise ConnectionError(f"{path} ended after {file.tell()} of {size} bytes")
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
    print(json.dumps(response), flush=True)


def _serve(request: dict[str, Any]) -> None:
    reference, token = parse_reference(request["reference"]), request["token"]
    hub.get_session().event_hooks["response"].append(_raise_if_limited)
    if "download" in request:
        pool = ThreadPoolExecutor(FILES_AT_ONCE)
        futures = {pool.submit(download, reference, token, *each): each[0] for each in request["download"]}
        for future in as_completed(futures):
            future.result()
            _respond({"done": futures[future]})
        return
    found = resolve(reference, token)
    if request.get("describe") is not None:
        content = partial(_content, reference._replace(revision=found["commit"]), token)
        sizes = {path: size for path, size, _ in found["files"] if reference.selects(path)}
        facts = describe(
            sizes, lambda *part: b"".join(content(*part)), request["describe"], is_filtered=bool(reference.patterns)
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
