"""Describe models for OpenAI's and Anthropic's clients, with their readiness and the context length of each."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from gpulayer.gateway.http.replies import Reply, json_reply
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.service import Service
from gpulayer.gateway.replicas.tunnel import ToReplica, dial_target
from gpulayer.gateway.replicas.upstream import Pool
from gpulayer.model.ids import JobId

ANSWER_SECONDS = 1.0
ANSWER_BYTES_MAX = 2**20
RETRY_SECONDS = 30.0
_REQUEST = b"GET /v1/models HTTP/1.0\r\nHost: localhost\r\n\r\n"


class Listing(msgspec.Struct, frozen=True):
    """A request for the list of models, or for one of them."""

    models: Mapping[str, Sequence[tuple[Service, str]]]
    """By name: the services that it leads to, each with its own name for the model."""
    is_single: bool = False


class ContextLengths:
    """Asks one replica of each revision when a client first lists its models. A replica is never started for this."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._known: dict[JobId, tuple[int, Mapping[str, int]]] = {}
        """With the revision that has reported them."""
        self._asked_at: dict[JobId, float] = {}
        self._waiting: dict[JobId, list[Callable[[], None]]] = {}

    def keep_only(self, jobs: Mapping[JobId, object]) -> None:
        self._known = {job: each for job, each in self._known.items() if job in jobs}
        self._asked_at = {job: each for job, each in self._asked_at.items() if job in jobs}

    def reply(self, listing: Listing, send: Callable[[Reply], None]) -> None:
        """Call `send` once, now or within about ANSWER_SECONDS."""
        services = {service.spec.job: service for each in listing.models.values() for service, _ in each}
        awaited = [job for job, service in services.items() if job in self._waiting or self._ask(service)]
        left = len(awaited)

        def answered() -> None:
            nonlocal left
            if (left := left - 1) <= 0:
                send(self._reply(listing))

        for job in awaited:
            self._waiting[job].append(answered)
        if not awaited:
            answered()

    def _ask(self, service: Service) -> bool:
        job = service.spec.job
        now = self._loop.now
        pool = max(service.pools.values(), key=lambda each: each.target.revision, default=None)
        if pool is None or self._known.get(job, (None,))[0] == pool.target.revision:
            return False
        if job in self._asked_at and now - self._asked_at[job] < RETRY_SECONDS:
            return False
        self._asked_at[job] = now
        try:
            _Question(self._loop, pool, partial(self._take, job, pool.target.revision))
        except OSError:
            return False
        self._waiting[job] = []
        return True

    def _take(self, job: JobId, revision: int, response: bytes) -> None:
        with suppress(msgspec.DecodeError, ValueError, RecursionError, LookupError, TypeError, AttributeError):
            models = msgspec.json.decode(response.partition(b"\r\n\r\n")[2])["data"]
            lengths = {
                each["id"]: each.get("max_model_len") or (each.get("meta") or {}).get("n_ctx") for each in models
            }
            self._known[job] = revision, {name: each for name, each in lengths.items() if type(each) is int}
            self._asked_at.pop(job, None)
        for answered in self._waiting.pop(job):
            answered()

    def _reply(self, listing: Listing) -> Reply:
        data = [self._document(name, targets) for name, targets in sorted(listing.models.items())]
        if listing.is_single:
            return json_reply(data[0])
        first, last = (data[0]["id"], data[-1]["id"]) if data else (None, None)
        return json_reply({"object": "list", "data": data, "has_more": False, "first_id": first, "last_id": last})

    def _document(self, name: str, targets: Sequence[tuple[Service, str]]) -> dict[str, Any]:
        spec = targets[0][0].spec
        lengths = []
        for service, model in targets:
            known = self._known.get(service.spec.job, (0, {}))[1]
            # An adapter, or a name that the engine does not list, has the length of the base model.
            lengths += [known.get(model) or min(known.values())] if known else []
        created_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(spec.created_at_utc))
        owner = "gpulayer" if targets[0][0].is_url else spec.name
        document = {"id": name, "object": "model", "created": spec.created_at_utc, "owned_by": owner}
        document |= {"type": "model", "display_name": name, "created_at": created_at}
        document["gpulayer"] = _readiness([service for service, _ in targets])
        return document | ({"max_model_len": min(lengths)} if lengths else {})


def _readiness(services: Sequence[Service]) -> dict[str, Any]:
    """Describe what a request would meet. A route answers from any of its services that is ready."""
    service = next((each for each in services if each.has_replica), services[0])
    spec = service.spec
    wait: int | None
    if service.has_replica or service.is_url:
        state = "ready"
        wait = 0
    elif spec.is_idle or spec.is_parked:
        state = "stopped"
        wait = None
    else:
        state = "loading"
        wait = service.expected_wait()
    found = {"state": state, "expected_wait_seconds": wait, "start_seconds": spec.measured_start_seconds or None}
    if service.is_on_cpu:
        found["on_cpu"] = True
    return found | ({"leaves_cluster": True} if any(each.is_url for each in services) else {})


class _Question(ToReplica):
    __slots__ = ("_report", "_response")

    def __init__(self, loop: Loop, pool: Pool, report: Callable[[bytes], None]) -> None:
        super().__init__(loop, dial_target(pool.target), pool.target.tunnel, pool.peer_tls)
        self._report = report
        self._response = b""
        self.deadline = loop.now + ANSWER_SECONDS
        self.write(_REQUEST)

    def received(self, data: bytes) -> None:
        self._response += data
        if len(self._response) > ANSWER_BYTES_MAX:
            self.close()

    def closed(self) -> None:
        self._report(self._response)
