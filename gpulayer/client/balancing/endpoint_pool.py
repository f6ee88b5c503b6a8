"""The state that the blocking and the async `Balancer` share: a service's endpoints, their load and their ejections.

It does no I/O and takes no lock.
"""

import errno
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias, get_args

import msgspec

from gpulayer.client.methods import job_calls
from gpulayer.client.methods.calls import Feed
from gpulayer.client.methods.waits import ENDED_STATES, ended
from gpulayer.core.gateway.balancer import Balancer, Lease, RoutingHints
from gpulayer.core.gateway.ejection import Ejection
from gpulayer.core.gateway.large_body import routing_hints
from gpulayer.model.errors import (
    GpulayerError,
    InvalidRequest,
    JobEnded,
    NotFound,
    PermissionDenied,
    Refused,
    WaitTimeout,
)
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.serving.gateway import Policy, Target
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.endpoints import ReadyEndpoint
lazy from gpulayer.wire.api.responses.specification import Specification

Body: TypeAlias = bytes | str | Mapping[str, Any] | None

WAIT_SECONDS: Final = 60.0
RECONNECT_SECONDS: Final = 0.5
_NO_ROUTE: Final = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN})
# Libraries have no common class for these. The names are those of httpx, requests, urllib3 and aiohttp.
_CONNECTION_ERROR_NAMES: Final = frozenset(
    {"ConnectError", "ConnectTimeout", "ConnectTimeoutError", "ConnectionTimeoutError", "ServerDisconnectedError"}
)


class ChosenEndpoint(str):
    """`host:port` of the replica for one request."""

    first_byte: Callable[[], None]
    """Call this when a streamed response begins, so that `prefix` no longer counts the prompt as waiting."""


def checked_policy(policy: Policy | None) -> Policy | None:
    if policy is not None and policy not in get_args(Policy):
        hint = f"use one of {', '.join(get_args(Policy))}"
        raise InvalidRequest(f"policy: {policy!r:.80} is not a balancing policy", hint=hint, field="policy")
    return policy


def policy_of(job_name: str, spec: Specification) -> Policy:
    """Return the policy in a job's specification. Raises InvalidRequest for a batch."""
    if spec["kind"] != "service":
        raise InvalidRequest(f"job {job_name} is a batch, and a batch has no endpoints", hint="pass a service")
    return spec.get("balance") or ("prefix" if spec.get("model") else "least")


def endpoint_feed(job: job_calls.Handle) -> Feed[list[ReadyEndpoint]]:
    """Return a feed that does not reconnect by itself: a balancer outlasts any outage, and can be closed during one."""
    return msgspec.structs.replace(job_calls.watch_endpoints(job), is_resumed=False)


class EndpointPool:
    def __init__(
        self, job_name: str, policy: Policy, *, is_sole_client: bool, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._job_name = job_name
        self._is_partial = not is_sole_client
        self._balancer = Balancer(policy, seed=int.from_bytes(os.urandom(2)))
        self._ejection = Ejection()
        self._clock = clock
        self.outage: GpulayerError | None = None
        """Why the list is not being updated."""
        self.end: GpulayerError | None = None
        """Why no endpoint will ever be handed out again."""

    def update(self, documents: Sequence[ReadyEndpoint]) -> None:
        if any(document.get("closed") for document in documents):
            # On this machine, another program may have the port of a remote replica's loopback address.
            hint = f"use a key, and the address from gpulayer job url {self._job_name}"
            self.end = PermissionDenied(f"job {self._job_name} can be reached only through the gateway", hint=hint)
        targets = [_target(document) for document in documents]
        self._balancer.set_targets(targets)
        self._ejection.set_targets(targets, self._clock())
        self.outage = None

    def stream_ended(self, status: JobStatusJson) -> None:
        if status["state"] in ENDED_STATES:
            self.stream_failed(ended(status))

    def stream_failed(self, error: GpulayerError) -> None:
        """Keep the last list through an outage, and give up on an error that a new request would get too."""
        if isinstance(error, JobEnded | NotFound | PermissionDenied | InvalidRequest):
            self.end = self.end or error
        else:
            self.outage = error

    def close(self) -> None:
        self.end = Refused(f"the balancer of job {self._job_name} is closed", hint="create a new Balancer")

    def hints(self, body: Body, session: str | None) -> RoutingHints:
        """Return what the policy needs to know about a request. This reads no state that changes."""
        policy = self._balancer.policy
        if session is not None and not isinstance(session, str):
            raise InvalidRequest(f"session: expected a string, not {type(session).__name__}", field="session")
        content = _encoded(body) if policy in ("prefix", "session") else b""
        return routing_hints(policy, content, session.encode(errors="replace") if session else None)

    def take(self, hints: RoutingHints) -> Lease | None:
        """Choose an endpoint, or return None if none is listed. An ejected one is used only if all are ejected."""
        if self.end is not None:
            raise self.end.with_traceback(None)
        now = self._clock()
        for key in self._ejection.due(now):
            self._ejection.probed(key, now, is_reachable=True)  # the next request is the probe
        choose = partial(self._balancer.choose, hints, is_partial=self._is_partial)
        return choose(self._ejection.excluded) or choose()

    def first_byte(self, lease: Lease) -> None:
        self._balancer.first_byte(lease)

    def release(self, lease: Lease, error: BaseException | None, earlier: BaseException | None) -> None:
        """End a request that raised `error`. `earlier` is the exception that was being handled when it began."""
        self._balancer.release(lease)
        if error is None:
            self._ejection.succeeded(lease.key)
        elif _is_connection_error(error, earlier):
            self._ejection.failed(lease.key, self._clock(), is_unreachable=True)

    def timeout(self, seconds: float) -> WaitTimeout:
        cause = f": {self.outage.message}" if self.outage is not None else ""
        return WaitTimeout(
            f"job {self._job_name} has no ready replica after {format_duration(seconds)}{cause}",
            hint=f"see gpulayer job status {self._job_name}",
        )


def _target(document: ReadyEndpoint) -> Target:
    address, _, port = document["endpoint"].rpartition(":")
    endpoint = Endpoint(address=address.strip("[]"), port=int(port))
    return Target(endpoint=endpoint, replica=document["replica"], gpu_percent=document.get("gpu_percent"))


def _encoded(body: Body) -> bytes:
    if body is None or isinstance(body, bytes):
        return body or b""
    if isinstance(body, str):
        return body.encode(errors="replace")
    try:
        return msgspec.json.encode(dict(body))
    except (TypeError, ValueError, RecursionError) as error:
        hint = "pass the request's JSON as bytes, a string or a dict"
        raise InvalidRequest(f"body: cannot encode it as JSON: {error!s:.200}", hint=hint, field="body") from None


def _is_connection_error(error: BaseException, earlier: BaseException | None) -> bool:
    """Return whether a failed connection is among the causes of an error. HTTP libraries wrap the socket's error."""
    causes: list[BaseException | None] = [error]
    seen = {id(None), id(earlier)}
    while causes:
        cause = causes.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        if isinstance(cause, ConnectionError) or type(cause).__name__ in _CONNECTION_ERROR_NAMES:
            return True
        if isinstance(cause, OSError) and cause.errno in _NO_ROUTE:
            return True
        causes += [cause.__cause__, cause.__context__]
        causes += cause.exceptions if isinstance(cause, BaseExceptionGroup) else ()
    return False
