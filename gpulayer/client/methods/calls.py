"""API requests as values: what is sent, and how the response is read. Pure; the transports send them.

cluster_calls.py and job_calls.py build the requests of the public methods. The contract is docs/reference/http-api.md.
A response gets its type from the function that builds its request. `document` and `array` check only the outer shape,
because a daemon of another release has fewer or more keys.

For example, `find_job("web")` returns a `Call` for GET /v1/jobs/web, which both the blocking and the async client can
send. A *name clash* means that only ended jobs of several other owners have the name. The daemon then returns the
newest, and its handle may read but not change it.
"""

import math
import os
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, ClassVar
lazy from datetime import datetime
lazy from urllib.parse import quote, urlencode

from msgspec import Struct

from gpulayer.client.connecting.http_common import NoResponse
from gpulayer.client.methods.waits import JobWaits
from gpulayer.model.errors import InvalidRequest, NotFound, Unreachable
from gpulayer.model.ids import RETRY_KEY_PREFIX
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.redaction import WithSecrets
lazy from gpulayer.client.requests import JobRequest
lazy from gpulayer.client.times import utc_of
lazy from gpulayer.client.transfers.bundle_source import BundleSource, script_source
lazy from gpulayer.wire.api.job_spec import checked_idempotency_key
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.cluster import EventJson
lazy from gpulayer.wire.api.responses.job_actions import SubmittedJson

# 6.3 s in total: longer than a daemon restart, shorter than a user's patience.
_SUBMIT_RETRY_DELAYS_SECONDS = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
# An argument that is not UTF-8 is sent unchanged, and the daemon reports that no such object exists.
_RAW_BYTES = "surrogateescape"


class Call[T](WithSecrets, frozen=True, kw_only=True):
    """A request with one response."""

    secrets: ClassVar = ("body",)

    method: str = "GET"
    path: str
    read: Callable[[Any], T]
    """Converts the JSON response. The transports report its TypeError or LookupError as a malformed response."""
    body: object = None
    headers: Mapping[str, str] = {}
    is_text: bool = False
    """The response is not JSON."""
    bundle: BundleSource | None = None
    """Files to upload first. Their digest then goes into the specification in `body`."""
    local_weights: tuple[str, ...] = ()
    """The file:// references in `body`, which are uploaded first."""
    then: Callable[[Any], Call[T]] | None = None
    """Builds a second request from this one's result. The caller gets the result of that one."""


class Feed[T](Struct, frozen=True, kw_only=True):
    """A request whose response is a stream of JSON documents."""

    method: str = "GET"
    path_after: Callable[[Any], str]
    """Returns the path to request, given the last document received (None at first)."""
    read: Callable[[Any], T]
    body: object = None
    is_last: Callable[[Any], bool] = lambda document: False
    is_resumed: bool
    """Whether the request is repeated when the connection is lost."""
    seconds: float = math.inf
    """The stream raises WaitTimeout after this time."""
    idle_seconds: float = math.inf
    """The connection counts as lost after this much silence, if that is less than the default."""


def get[T](path: str) -> Call[T]:
    return Call(path=path, read=document)


def post[T](path: str, body: Mapping[str, object] | None = None) -> Call[T]:
    return Call(method="POST", path=path, body=body or {}, read=document)


def event_feed(path: str, after: str | None, follow: bool) -> Feed[EventJson]:
    def path_after(last: EventJson | None) -> str:
        return path_of(path, after=after if last is None else last["offset"], follow=1 if follow else None)

    return Feed(path_after=path_after, read=document, is_resumed=follow)


def ready() -> Call[None]:
    return Call(path="/readyz", read=lambda response: None)


def is_model_name(name: object) -> bool:
    """Return whether a text that should name a job is a model's name, such as Qwen/Qwen3-8B. No job's name has a /."""
    return isinstance(name, str) and "/" in name


def name_clash_of(found: JobStatusJson, asked: str) -> str | None:
    """Return why a job that a lookup of `asked` has found must not be changed, or None."""
    return found.get("name_clash") if asked == found["name"] else None


def refuse_guessed_change[T](call: Call[T], name_clash: str | None) -> None:
    """A handle sends its job's id, so the daemon cannot refuse the name as it would for a command."""
    if name_clash is not None and call.method != "GET":
        raise InvalidRequest(name_clash, hint="give the id")


def find_job(name: str, task: int | None = None) -> Call[JobStatusJson]:
    return Call(path=path_of(job_path(name), task=task), read=_job_document)


# --- submit -----------------------------------------------------------------------------------------------------------


def submit(
    request: JobRequest, idempotency_key: str | None, begin: datetime | str | None = None, *, path: str = "/v1/jobs"
) -> Call[SubmittedJson]:
    begin_utc = None
    if begin is not None:
        begin_utc = utc_of(begin)
    headers = {"Idempotency-Key": _key(idempotency_key)}
    return Call(
        method="POST",
        path=path_of(path, begin_utc=begin_utc),
        body=body_of(request),
        headers=headers,
        read=_job_document,
        bundle=files_of(request),
        local_weights=local_among(request.spec.requirements.weights),
    )


def local_among(references: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(each for each in references if each.startswith("file://")))


def files_of(request: JobRequest) -> BundleSource | None:
    """Return the files that a request ships: its bundle, or without a working directory the command's script."""
    if request.bundle is None and request.spec.bundle is None and request.spec.workdir is None:
        return script_source(request.spec.argv)
    return request.bundle


def warn_if_blocked(response: SubmittedJson) -> None:
    """Warn the caller of `submit` if the job was accepted but cannot start without a person's action."""
    if reason := response.get("warning"):
        waits = "" if reason["code"] == DEPENDENCY_FAILED.code else f"job {response['name']} waits: "  # old weights
        # If warnings are errors, the caller must still get the handle of the job that now exists.
        with suppress(JobWaits):
            warnings.warn(f"{waits}{reason['text']} ({reason['hint']})", JobWaits, stacklevel=3)


class SubmitRetries:
    """When to resend a submit that got no response. The idempotency key makes the retry safe."""

    def __init__(self) -> None:
        self._delays_seconds = iter(_SUBMIT_RETRY_DELAYS_SECONDS)
        self._was_sent = False

    def pause_after(self, error: Unreachable) -> float:
        """Return the seconds until the next try, or raise `error` if there is none."""
        # `no_answer` comes from a node that forwarded the request and got no response.
        self._was_sent = self._was_sent or isinstance(error, NoResponse) or error.code == "no_answer"
        delay_seconds = next(self._delays_seconds, None)
        # If no daemon ever accepted the connection, nothing was sent.
        if delay_seconds is None or not self._was_sent:
            raise error
        return delay_seconds


def _key(given: str | None) -> str:
    if given is None:
        return RETRY_KEY_PREFIX + os.urandom(16).hex()
    return checked_idempotency_key(_text(given, "idempotency_key"))


def body_of(request: JobRequest) -> dict[str, object]:
    if not isinstance(request, JobRequest):
        raise InvalidRequest(
            f"request: {request!r:.80} is not a job request",
            hint='create one with gl.service(["python", "serve.py"]) or gl.batch(["python", "train.py"])',
        )
    return request.body()


# --- paths and responses ----------------------------------------------------------------------------------------------


def job_path(name: str) -> str:
    return f"/v1/jobs/{segment(name, 'job')}"


def path_of(path: str, **query: object) -> str:
    """Append the query parameters that are not None."""
    given = {key: value for key, value in query.items() if value is not None}
    if not given:
        return path
    return f"{path}?{urlencode(given, errors=_RAW_BYTES)}"


def segment(name: str, what: str) -> str:
    """Quote the name of a job, node or token as one path segment."""
    if not _text(name, what):
        # An empty segment would turn the path of one object into that of the list.
        raise NotFound(f"the {what} name is empty", hint=f"give its name or id; gpulayer {what} list shows them")
    return quote(name, safe="", errors=_RAW_BYTES)


def document(response: object) -> Any:
    if not isinstance(response, dict):
        raise TypeError(f"{type(response).__name__} is not an object")
    return response


def array(response: object) -> list[Any]:
    if not isinstance(response, list):
        raise TypeError(f"{type(response).__name__} is not an array")
    return response


def _job_document(response: Any) -> Any:
    """Return a document that has the keys that a job's handle needs."""
    return document(response) | {"id": response["id"], "name": response["name"]}


def _text(value: str, what: str) -> str:
    if not isinstance(value, str):
        raise InvalidRequest(f"{what}: {value!r:.80} is not a string", hint="put it in quotes", field=what)
    return value
