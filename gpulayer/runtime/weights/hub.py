"""Ask a Hugging Face hub through hub_child.py, and explain its failures. Every failure is a GpulayerError."""

import json
import math
import re
import subprocess
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, aclosing, suppress
from pathlib import Path
from typing import Any

import msgspec
import trio
from msgspec import Struct

from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied, Refused, StorageFailed
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.weights import TOKEN_SECRET, File, Manifest, Pack, Reference, validate_parts
from gpulayer.model.units import format_duration
from gpulayer.shim.tree import printable
from gpulayer.system.outbound import child_environment

type Token = str | None
"""An owner's token; "" for none at all; None for the daemon's own, if it has one."""

# For each step of a listing. Below a client's timeout of 30 s.
RESOLVE_SECONDS_MAX = 25.0
RESOLVES_AT_ONCE = 4
RESPONSE_BYTES_MAX = 32 * 2**20
# The codes of the errors which say nothing about the model or the caller's access to it.
OUTAGES = ("hub_unreachable", "hub_rate_limited")
_GIVE_TOKEN = f"store a token that has access with: gpulayer secret set {TOKEN_SECRET}"


class Listing(Struct, frozen=True, kw_only=True):
    commit: str
    files: tuple[File, ...]
    is_private: bool
    facts: ModelFacts | None = None
    """If they were asked for."""
    packs: tuple[Pack, ...] = ()
    """If very many files are selected. `files` then has only the others of them."""

    def manifest(self, reference: Reference) -> Manifest:
        """Raises InvalidRequest."""
        files = tuple(file for file in self.files if reference.selects(file.path))
        validate_parts(files, self.packs, reference.name)
        if not (pinned := reference._replace(revision=self.commit)).is_pinned:
            raise _failure({"error": "malformed", "text": "it names no commit"}, reference, "")
        return Manifest(reference=str(pinned), files=files, is_private=self.is_private, packs=self.packs)


class Hub:
    def __init__(self, env: Mapping[str, str]) -> None:
        """`env` has the node's settings: HF_ENDPOINT, proxies and the cache's location."""
        quiet = {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        self._env = {**env, **quiet}
        self._resolves = trio.CapacityLimiter(RESOLVES_AT_ONCE)
        self._limits: dict[tuple[Token, bool], tuple[float, str]] = {}
        """Until when the hub refuses requests, and why. It counts each token's downloads and listings separately."""
        # Without a user name and a password.
        self._endpoint = re.sub("//[^/]*@", "//", env.get("HF_ENDPOINT") or "https://huggingface.co")
        cache = env.get("XDG_CACHE_HOME") or f"{env.get('HOME', '/nonexistent')}/.cache"
        self.cache = Path(env.get("HF_HUB_CACHE") or f"{env.get('HF_HOME') or f'{cache}/huggingface'}/hub")

    async def list(self, reference: Reference, token: Token, *, describe: str | None = None) -> Listing:
        """`describe` asks for the model's facts too, and names a quantization or is empty."""
        with trio.move_on_after(RESOLVE_SECONDS_MAX) as silence:
            async with self._resolves, aclosing(self._ask(reference, token, describe=describe)) as responses:
                async for response in responses:
                    if "progress" in response:
                        silence.deadline = trio.current_time() + RESOLVE_SECONDS_MAX
                        continue
                    try:
                        return msgspec.convert(response, Listing)
                    except msgspec.ValidationError as error:
                        raise _failure({"error": "malformed", "text": str(error)}, reference, self._endpoint) from None
        problem = {"error": "hub_unreachable", "text": f"no response within {RESOLVE_SECONDS_MAX:g}s"}
        raise _failure(problem, reference, self._endpoint)

    async def download(
        self,
        reference: Reference,
        token: Token,
        targets: Sequence[tuple[File, Path]],
        on_done: Callable[[File, str | None], Awaitable[None]],
    ) -> None:
        """`on_done` also gets the digest of what was written, if that is known without reading it again."""
        left = {file.digest: file for file, _ in targets}
        wanted = [(file.digest, file.path, file.size, str(path)) for file, path in targets]
        async with aclosing(self._ask(reference, token, download=wanted)) as responses:
            async for response in responses:
                if "done" in response:
                    await on_done(left.pop(response["done"]), response["digest"])
                if not left:
                    return

    def _check_limit(self, bucket: tuple[Token, bool]) -> None:
        """Raise Refused while the hub wants no further request, so that callers may retry as often as they like."""
        now = trio.current_time()
        self._limits = {key: limit for key, limit in self._limits.items() if limit[0] > now}
        if bucket in self._limits:
            until, reason = self._limits[bucket]
            text = f"the hub refuses requests for {format_duration(math.ceil(until - now))}: {printable(reason[:200])}"
            hint = f"wait; an account has a higher limit, so store its token with: gpulayer secret set {TOKEN_SECRET}"
            raise Refused(text, hint=hint, code="hub_rate_limited")

    async def _ask(self, reference: Reference, token: Token, **request: object) -> AsyncGenerator[dict[str, Any]]:
        """Yield the child's responses. Its exit is an error, because the caller stops before that."""
        bucket = token, "download" in request
        self._check_limit(bucket)
        command = [sys.executable, "-P", "-m", "gpulayer.runtime.weights.hub_child"]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        request |= {"reference": str(reference), "token": False if token == "" else token}
        with ExitStack() as files:
            try:
                env = await trio.to_thread.run_sync(child_environment, self._env, [self._endpoint], files)
                child = await trio.lowlevel.open_process(command, env=env, cwd="/", **pipes)
            except OSError as error:
                text = f"cannot start the download: {error.strerror}"
                raise GpulayerError(text, hint="check the node's load") from error
            files_of_child = files.pop_all()
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            with suppress(trio.BrokenResourceError):
                await child.stdin.send_all(json.dumps(request).encode() + b"\n")
            pending = b""
            async for data in child.stdout:
                *lines, pending = (pending + data).split(b"\n")
                if len(pending) > RESPONSE_BYTES_MAX:
                    break
                for response in map(json.loads, lines):
                    if "error" in response:
                        response["text"] = response["text"].replace(token or "\0", "…")
                        if response["error"] == "rate_limited":
                            self._limits[bucket] = trio.current_time() + response["seconds"], response["text"]
                            self._check_limit(bucket)
                        raise _failure(response, reference, self._endpoint)
                    yield response
            raise GpulayerError("the process that asks the hub has failed", hint="check the node's free memory")
        finally:
            child.kill()
            files_of_child.close()
            with trio.CancelScope(shield=True):
                await child.wait()
                await child.stdin.aclose()
                await child.stdout.aclose()


def _failure(response: Mapping[str, str], reference: Reference, endpoint: str) -> GpulayerError:
    name = reference.name
    text = printable(response["text"][:200])
    match response["error"]:
        case "invalid":
            return InvalidRequest(f"{name}: {response['text']}", hint=response["hint"])
        case "gated":
            hint = f"accept its terms at {endpoint}/{name}, and {_GIVE_TOKEN}"
            text = f"{name} is gated, and you have no access to it ({text})"
            return PermissionDenied(text, hint=hint, code="gated_model")
        case "denied":
            hint = f"check the token and its permissions at {endpoint}/settings/tokens, and {_GIVE_TOKEN}"
            return PermissionDenied(f"the hub denies access to {name}: {text}", hint=hint, code="hub_denied")
        case "no_revision":
            hint = "use a branch, a tag or a commit"
            return NotFound(f"{name} has no revision {reference.revision}", hint=hint, code="unknown_model")
        case "no_model" if reference.is_data_set:
            hint = f"check the name; if it is private, {_GIVE_TOKEN}"
            text = f"{endpoint} has no data set {reference.repository} that you can see"
            return NotFound(text, hint=hint, code="unknown_model")
        case "no_model":
            hint = f"check the name; if it is private, {_GIVE_TOKEN}"
            if "/" not in name:
                hint = f"use the whole name, ORG/NAME; see {endpoint}/models?search={name}"
            return NotFound(f"{endpoint} has no model {name} that you can see", hint=hint, code="unknown_model")
        case "storage_failed":
            return StorageFailed(text, hint="check the node's disk")
        case "malformed":
            return Refused(f"the hub's description of {name} is malformed: {text}", hint="check HF_ENDPOINT")
        case "hub_failed":
            return Refused(f"the hub at {endpoint} has failed: {text}", hint="retry later", code="hub_unreachable")
        case _:
            hint = "check the node's network, or set HF_ENDPOINT or HTTPS_PROXY under [env] in its configuration"
            return Refused(f"cannot reach the hub at {endpoint}: {text}", hint=hint, code="hub_unreachable")
