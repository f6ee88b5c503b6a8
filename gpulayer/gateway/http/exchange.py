"""Relay one HTTP request and its response, or one WebSocket, with back-pressure in both directions.

    read and routed (intake.py) ──> at the service (service.py) ──> connected ──> responding ──> ended

For example, a client asks a model for a stream. The service chooses a replica and calls `send_to`, and `connected`
writes the request. Each read from the replica then calls `from_replica`, which counts its tokens and writes it to the
client. After the last read, `end` charges the key and records the request. Nothing here awaits: the event loop calls.

An *upstream* is one connection to a replica, and a *pool* has the idle ones (upstream.py). The *grant* is what the
request's keys allow (keys.py). The *tally* counts the response's tokens, and a *filter* rewrites its body.

A *route* is a model name with several *targets*: services, or URLs outside the cluster. The request's *plan* holds its
current target and the remaining ones. The base class `Intake` reads the request, and service.py's `Call` documents the
methods that the service calls. `_plain_events` counts the events that were relayed without the tally.

Invariants:
- `end` runs once, whichever side fails, and closes the replica's connection unless its response was complete;
- a request that was written to a replica goes to no other: it may have crashed the first. An idempotent request, or
  inference, is sent to the same one again, once, if a reused connection closes unanswered, as an idle one may.
  If the replica is lost before it has responded, a GET or HEAD goes to another, and so does a request for a model
  that the host never acknowledged;
- until the client gets the first byte of a response, the request may start again as its plan (plan.py) directs. While
  the plan has another target, a response is held back until its first event (held_response.py).
"""

import math
import time
from collections import deque
from contextlib import suppress
from functools import partial

from gpulayer.core.gateway.engine_paths import why_engines_misread
from gpulayer.core.gateway.provider_errors import FLAGGED, with_cause
from gpulayer.core.gateway.recent_requests import finish_reason_in, forwarded_address, outcome_of, recordable_model
from gpulayer.core.gateway.request_body import SMALL_BODY_BYTES
from gpulayer.core.gateway.tally import COUNT_MARK, ERROR_MARK, Tally
from gpulayer.core.gateway.traffic import Failure, TrafficMeter
from gpulayer.core.gateway.websocket import CLOSE_FOR_RESTART, Frames
from gpulayer.gateway.http import request_ids, rewrite
from gpulayer.gateway.http.browsers import confine
from gpulayer.gateway.http.client import Client
from gpulayer.gateway.http.held_response import ERROR_SECONDS_MAX, HeldError, HeldResponse
from gpulayer.gateway.http.intake import SILENCE_SECONDS, SMALL_BYTES, Intake
from gpulayer.gateway.http.messages import (
    CHUNK_STARTS,
    CHUNKED,
    UNTIL_CLOSE,
    ChunkedBody,
    Malformed,
    RequestHead,
    ResponseHead,
    chunk,
)
from gpulayer.gateway.http.replies import Refusal, Reply
from gpulayer.gateway.outside.url_service import UrlService
from gpulayer.gateway.replicas.upstream import Pool, Upstream
from gpulayer.gateway.routing.models import model_in_query
from gpulayer.gateway.routing.plan import BodyFilter, RequestPlan
from gpulayer.model.serving.request_record import MOVES_MAX, REASON_CHARACTERS_MAX, Moves, RequestRecord, Tokens

# A close that crossed the request arrives within a round trip. After this long, the replica has read the request.
CROSSED_CLOSE_SECONDS = 1.0
# RFC 9110, section 9.2.2.
IDEMPOTENT = frozenset([b"GET", b"HEAD", b"OPTIONS", b"PUT", b"DELETE"])
# Such as 102 Processing, which a server may repeat while it works.
INTERIM_HEADS_MAX = 1000
# More than any IP address has.
FORWARDED_BYTES_MAX = 64
# More than an event with one token, and less than a packet.
LONG_READ_BYTES = 1024


class Exchange(Intake):
    __slots__ = (
        *("_failure", "_filter", "_first_byte_at", "_held", "_interim_heads", "_is_between_events", "_is_rechunked"),
        *(
            "_is_responding",
            "_may_resend",
            "_last_reads",
            "_early_finish_reason",
            "_plain_events",
            "_response",
            "_response_chunks",
            "_response_left",
        ),
        *("_status", "_stripped_prefix", "_tally", "_was_sent"),
        *("_began_at", "_error", "_held_seconds", "_id", "_id_header", "_is_recorded", "_moves", "_reason"),
    )

    def __init__(self, client: Client, request: RequestHead) -> None:
        Intake.__init__(self, client, request)
        self._stripped_prefix = b""
        self._was_sent = False
        self._may_resend = False
        """It is on a reused connection and does no harm if it runs twice, so its body is kept."""
        # The response.
        self._response: ResponseHead | None = None
        self._held: HeldResponse | None = None
        self._error: HeldError | None = None
        self._is_responding = False
        """The client gets this response, so the request can no longer start again."""
        self._is_rechunked = False
        """The client gets the body in chunks of the gateway's own."""
        self._response_left = 0
        """The bytes of the body that have yet to come, or CHUNKED or UNTIL_CLOSE."""
        self._response_chunks: ChunkedBody | None = None
        self._tally: Tally | None = None
        self._filter: BodyFilter | None = None
        self._is_between_events = False
        self._plain_events = 0
        # The event with the finish reason may be followed by the usage, by [DONE] and by the last chunk.
        self._last_reads: deque[bytes] = deque(maxlen=4)
        self._early_finish_reason = ""
        self._interim_heads = 0
        # For the traffic meter.
        self._status = 0
        self._first_byte_at = 0.0
        self._failure: Failure | None = None
        # For the record.
        self._id = request_ids.id_of(request)
        self._id_header = request_ids.HEADER % self._id
        self._began_at = client.loop.now
        self._held_seconds = 0.0
        self._reason = ""
        self._moves: Moves = ()
        self._is_recorded = False

    # --- following the plan ---

    def _begin(self, plan: RequestPlan) -> None:
        self._parts = plan.prepare(self)
        destination = self._destination = plan.destination
        self._stripped_prefix = b"" if destination.service.spec.keeps_prefix else destination.prefix
        destination.service.begin(self, is_for_model=plan.inference is not None)

    def _start_again(self) -> None:
        """Leave the current service, and follow the plan, which has moved on."""
        assert self._plan is not None
        assert self.service is not None
        if self._upstream is not None:
            self._upstream.abandon()
        if self._failure is not None or self._status == 429:
            self._count(self.service.traffic, False)
        if self._plan.destination.service is not self.service:
            self._moves = (*self._moves, (self.service.name, self._reason))[:MOVES_MAX]
        self._add_held_time()
        self._reason = ""
        self._error = None
        self.service.end(self)
        self._upstream = None
        self._response = None
        self._held = None
        self._failure = None
        self._may_resend = False
        self._was_sent = False
        self._status = 0
        if self.may_proceed():
            self._begin(self._plan)

    def _has_successor(self) -> bool:
        """Return whether the request's model is now served by another service, which can still get all of it."""
        body = self._body
        destination = self._destination
        plan = self._plan
        # A new plan would not disclose that the request has been outside the cluster.
        if body is None or plan is None or plan.left_header or destination is None or destination.model is None:
            return False
        return self._client.clients.router.models.is_served(body.fields.model or destination.model)

    def _route_again(self) -> None:
        """Treat the request as new, so that its keys and limits are checked for the other service."""
        assert self._plan is not None
        assert self.service is not None
        self._add_held_time()
        self._reason = ""
        self.service.end(self)
        self._plan.end(self._client.clients.router.metering, (0.0, 0.0, 0.0), False, False)
        self._plan = None
        self._destination = None
        self._failure = None
        self._status = 0
        self._proceed()

    def can_go_elsewhere(self) -> bool:
        others = None if self._plan is None else self._plan.others
        return others is not None and others.ready() is not None

    def is_at_main_target(self) -> bool:
        return self._destination is not None and self._destination.is_main

    def can_wait_elsewhere(self) -> bool:
        others = None if self._plan is None else self._plan.others
        return others is not None and others.promising() is not None

    def wake_alternative(self) -> None:
        others = None if self._plan is None else self._plan.others
        if others is not None and (found := others.promising()) is not None:
            found.service.wake()

    def may_proceed(self) -> bool:
        assert self._plan is not None
        try:
            self._plan.recheck(self._client.clients.router.metering, self._client.loop.now)
        except Refusal as refusal:
            self.refuse(refusal)
            return False
        return True

    # --- the connection to the replica ---

    def send_to(self, pool: Pool) -> None:
        assert self._destination is not None
        # Only inference goes to a URL.
        is_harmless = self._request.method in IDEMPOTENT or pool.is_url or self._is_for_engine(self._destination)
        if not is_harmless and self._client.loop.now < pool.distrusted_until:
            self._may_resend = False
            self._upstream = pool.connect(self)
            self._upstream.is_single_use = True
            return
        is_whole = not self.awaits_body and self._buffered <= SMALL_BYTES
        upstream = pool.reuse(self) if is_whole and (is_harmless or pool.has_fresh_connection) else None
        self._may_resend = upstream is not None and is_harmless
        self._upstream = upstream or pool.connect(self)
        if upstream is not None:
            self.connected(upstream)

    def connected(self, upstream: Upstream) -> None:
        client = self._client
        request = self._request
        parts = self._parts or (self._received,)
        size = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        assert self._destination is not None
        if not self.awaits_body:
            has_length = request.length or b"content-length" in request.fields
            framing = b"Content-Length: %d\r\n" % size if has_length else b""
            framing += rewrite.WEBSOCKET_HEADERS if request.is_websocket else b""
        elif self._chunks is None:
            framing = b"Content-Length: %d\r\n" % request.length
        else:
            framing = rewrite.CHUNKED_HEADER
            parts = (b"%x\r\n" % size, *parts, b"\r\n") if size else ()
        if upstream.is_single_use:
            framing += b"Connection: close\r\n"  # so that the replica does not wait for more, and log the reset
        if (service := self._destination.service).is_url:
            assert self._plan is not None
            head = self._plan.leave_cluster(upstream.pool)
        else:
            head = rewrite.request_head(
                request, self._destination.target, self._stripped_prefix, client.address, client.is_secure
            )
            head += self._id_header
        if service.spec.has_models and (problem := why_engines_misread(head)):
            self.refuse(Refusal(400, "invalid_request", f"the head of this request for a model {problem}"))
            return
        if size <= SMALL_BODY_BYTES:
            upstream.write(b"".join((head, framing, b"\r\n", *parts)))
        else:
            upstream.write_parts((head + framing + b"\r\n", *parts))
        self._forwarded()
        self._was_sent = True
        if not self._may_resend and not upstream.unsent:
            self.replica_drained()

    def replica_drained(self) -> None:
        """Continue to read the client's body, now that the replica has taken all that was written to it."""
        if not self._may_resend and (self._plan is None or self._plan.body is None):
            self._drop_body()
        if self.wants_input:
            self._client.resume()
            self._client.rearm()

    def replica_ended(self) -> None:
        """Handle the end of the replica's data. That completes a response that has neither a length nor chunks."""
        upstream = self._upstream
        if self._error is not None:
            self._stop_reading(self._error)
            if self._upstream is not upstream:  # the request has moved on or ended
                return
        assert self._upstream is not None
        if self._held is not None and self._held.is_answer_at_close():
            self.from_replica(b"")
        if self._is_responding and self._response_left == UNTIL_CLOSE:
            rest = b"" if self._tally is None else self._tally.rest()
            if self._filter is not None:
                rest = self._filter(rest, True)
            if output := chunk(rest, True) if self._is_rechunked else rest:
                self._client.write(output)
            self._complete(is_reusable=False)
        else:
            self._upstream.close()

    def replica_closed(self, upstream: Upstream) -> None:
        """Handle a connection that has closed before its response was complete: send again, or fail the request."""
        service = self.service
        pool = upstream.pool
        waited = upstream.loop.now - self.sent_at
        assert service is not None
        self._upstream = None
        if not self._was_sent:
            return service.retry(self, pool)
        pool.note_broken(upstream, self.sent_at)
        if self._may_resend and self._response is None and waited < CROSSED_CLOSE_SECONDS:
            self._may_resend = False
            with suppress(OSError):
                self._upstream = pool.connect(self)
                return None
        if not upstream.is_open:
            service.failed(pool, is_unreachable=True)
        elif upstream.has_expired:
            return self._fail(pool, 504, "sent nothing for an hour")
        when = "during its response" if self._is_responding else "without a response"
        return self._fail(pool, 502, f"closed the connection {when}")

    def _fail(self, pool: Pool, status: int, what: str) -> None:
        assert self.service is not None
        self.service.failed(pool)
        self.refuse(self.service.failure(pool, status, what))

    # --- the response ---

    def from_replica(self, data: bytes) -> None:
        """Relay one read to the client. This runs for every event of a stream, so its steps are not separate calls."""
        client = self._client
        upstream = self._upstream
        head = b""
        assert upstream is not None

        # 0. Most reads of a stream are one chunk with one event, which has neither a count of tokens nor an error.
        # Such a read needs no parser and no new framing, if the previous read has ended with a whole event.
        is_event = data[-4:] == b"\n\n\r\n"
        if (
            self._is_between_events
            and is_event
            and data.startswith(CHUNK_STARTS.get(len(data), ()))
            and COUNT_MARK not in data
            and ERROR_MARK not in data
        ):
            client.write(data)
            self._plain_events += 1
            self._last_reads.append(data)
            return self._relayed(upstream)
        self._is_between_events = False

        # 1. Remove the replica's head and framing.
        try:
            if not self._is_responding:
                rest = self._before_response(data, upstream)
                if rest is None:
                    return
                head = self._begin_response(upstream)
                data = rest
            left = self._response_left
            has_surplus = False  # bytes after the response's end, which make the connection unfit for reuse
            if self._response_chunks is not None:
                data, is_complete = self._response_chunks.feed(data)
                has_surplus = is_complete and self._response_chunks.has_surplus
            elif left == UNTIL_CLOSE:
                is_complete = False
            else:
                is_complete = len(data) >= left
                has_surplus = len(data) > left
                data = data[:left]
                self._response_left = left - len(data)
        except Malformed as error:
            if head:
                self._is_responding = False  # the head has not been sent yet
            self._fail(upstream.pool, 502, f"sent an invalid response ({error})")
            return
        has_content = bool(data)
        # Framing never contains two line feeds, so this read has ended with a chunk, and the next may take step 0.
        # After a count it may not, because the tally must see what follows.
        if is_event and self._response_chunks is not None and self._is_rechunked:
            self._is_between_events = data[-2:] == b"\n\n" and COUNT_MARK not in data

        # 2. Count the tokens, and filter the content.
        tally = self._tally
        if tally is not None:
            # llama.cpp and the Responses API put the finish reason before the text, which may take many reads.
            if len(data) > LONG_READ_BYTES and not is_complete and not self._early_finish_reason:
                before = self._last_reads[-1][-LONG_READ_BYTES:] if self._last_reads else b""
                self._early_finish_reason = finish_reason_in((before, data))
            self._last_reads.append(data)
            data = tally.feed(data)
            if is_complete:
                data += tally.rest()
        if self._filter is not None:
            data = self._filter(data, is_complete)
            self._is_between_events = False

        # 3. Send the content with the client's head and framing.
        framed = chunk(data, is_complete) if self._is_rechunked else data
        output = head + framed
        if output:
            client.write(output)

        # 4. End the exchange, or note its progress.
        if is_complete:
            assert self._response is not None
            # After an unhandled exception, uvicorn closes without notice, and the next POST could not be repeated.
            may_close = self._response.status == 500
            self._complete(is_reusable=self._response.is_reusable and not (has_surplus or may_close))
            return
        if not self._first_byte_at and has_content and self.service is not None:
            self._first_byte_at = client.loop.now
            self.service.responding(self)
        if self.is_socket:
            self._follow_frames(1, data)
        return self._relayed(upstream)

    def _relayed(self, upstream: Upstream) -> None:
        if not self.is_socket:
            self.active_at = now = upstream.loop.now
            upstream.deadline = now + SILENCE_SECONDS
        if self._client.unsent:
            upstream.pause()
            self._client.rearm()

    def close_socket(self) -> None:
        assert self._frames is not None
        if self._frames[1].is_between_frames:
            self._client.write(CLOSE_FOR_RESTART)
        self.end()
        self._client.exchange_ended(is_reusable=False)

    def is_cut_off(self) -> bool:
        return self._upstream is not None and self._upstream.is_cut_off()

    def _may_repeat(self) -> bool:
        """Return whether the request may go to another replica, now that its own is lost."""
        if self._is_responding:
            return False
        only_reads = self._request.method in (b"GET", b"HEAD") and not self._request.length
        if only_reads or not self._was_sent:
            return True
        # An idle connection to a dead host still takes a request. Perhaps only the acknowledgements were lost, so
        # the request must be harmless if it runs twice. The body is kept for a reused connection.
        is_for_model = self._destination is not None and self._destination.model is not None
        return is_for_model and self._may_resend and self.is_cut_off()

    def replica_lost(self, refusal: Refusal) -> None:
        assert self.service is not None
        if not self._may_repeat():
            return self.refuse(refusal)
        if self._upstream is not None:
            self._upstream.abandon()
        self._upstream = None
        self._response = None
        self._held = None
        self._error = None
        self._was_sent = False
        return self.service.repeat(self)

    def client_drained(self) -> None:
        if self._upstream is not None:
            self._upstream.resume()

    def _before_response(self, data: bytes, upstream: Upstream) -> bytes | None:
        """Return the data after the head once the client is to get this response, and None until then or otherwise."""
        assert self._plan is not None
        if self._held is None:
            rest = self._read_response_head(data, upstream.pool) if self._error is None else data
            if rest is None:
                return None
            assert self._response is not None
            if self._response.status >= 400 or upstream.pool.is_url:
                rest = self._check_response(rest, upstream)
                if rest is None:
                    return None
            if not self._plan.others or self._response.status != 200 or not self._response.length:
                return rest
            self._held = HeldResponse(self._response)
            data = rest
        verdict = self._held.feed(data)
        if verdict == "undecided":
            return None
        if verdict == "error" and self._plan.after_error_event(self._held.cause, self._grant):
            self._reason = with_cause("sent an error", self._plan.without_key(self._held.cause))
            # This ejects no replica, because engines also report a client's own mistakes in this way.
            self._status = 500
            self._failure = "replica"
            self._start_again()
            return None
        held = self._held
        self._held = None
        return bytes(held.received)

    def _read_response_head(self, data: bytes, pool: Pool) -> bytes | None:
        """Return the data after the final response's head, or None if that has not arrived."""
        while True:
            response = self._response = self._response or ResponseHead(pool.memo)
            rest = response.feed(data)
            if rest is None:
                return None
            pool.memo = response.memo
            if self._request.method == b"HEAD":
                response.length = 0
            if response.status == 101 and not self._request.is_websocket:
                raise Malformed("it switched protocols without being asked to")
            if response.status >= 200 or response.status == 101:
                return rest
            self._response = None
            self._may_resend = False
            data = rest
            self._interim_heads += 1
            if self._interim_heads > INTERIM_HEADS_MAX:
                raise Malformed(f"it sent more than {INTERIM_HEADS_MAX} interim responses")

    def _check_response(self, data: bytes, upstream: Upstream) -> bytes | None:
        """Return the data after the head, or None while an error is being read or if the client does not get it."""
        assert self._response is not None
        assert self._plan is not None
        status = self._response.status
        cause = ""
        if status >= 400 and (upstream.pool.is_url or self._plan.inference is not None):
            if (error := self._read_error(self._response, data)) is None:
                return None
            data = bytes(error.received)
            cause = self._plan.without_key(error.cause)
        if isinstance(self.service, UrlService):
            if cause != FLAGGED and self._plan.tries_another_key_header(status):
                self._start_again()
                return None
            if problem := self.service.why_unusable(self._response, cause):
                self._fail(upstream.pool, 502, problem)
                return None
        if status >= 400 and self._starts_again_after_error(upstream, cause):
            self._start_again()
            return None
        return data

    def _read_error(self, response: ResponseHead, data: bytes) -> HeldError | None:
        """Take the next part of an error's body, and return the error once no more is awaited."""
        error = self._error or HeldError(response)
        error.feed(data)
        if error.is_over:
            self._error = None
            return error
        if self._error is None:
            self._error = error
            self._client.loop.later(ERROR_SECONDS_MAX, partial(self._stop_reading, error))
        return None

    def _stop_reading(self, error: HeldError) -> None:
        if self._error is error and self._upstream is not None:
            error.is_over = True
            self.from_replica(b"")

    def _starts_again_after_error(self, upstream: Upstream, cause: str) -> bool:
        """Offer an error response to the plan, and return whether the request is sent again instead of failing."""
        assert self._response is not None
        status = self._response.status
        self._reason = with_cause(f"answered {status}", cause)
        if self._plan is None or not self._plan.after_response(status, cause, self._grant):
            return False
        self._status = status
        if status >= 500 and status != 501 and self.service is not None:
            self._status = 500
            self._failure = "replica"
            self.service.failed(upstream.pool)
        return True

    def _begin_response(self, upstream: Upstream) -> bytes:
        """Commit to this response, and return the head for the client."""
        request = self._request
        response = self._response
        service = self.service
        assert response is not None
        assert service is not None
        assert self._plan is not None
        self._is_responding = True
        self._status = response.status
        if self._buffered and not upstream.unsent:
            self._drop_body()
        if response.status >= 500:
            self._status = 500
            self._failure = "replica"
            service.failed(upstream.pool)
        else:
            service.succeeded(upstream.pool)
        self._tally = self._plan.begin_response(response, upstream.pool, self.preferred, self._client.loop.now)
        self._response_left = response.length

        more = upstream.pool.header + self._id_header
        if (own_id := response.fields.get(b"x-request-id")) is not None and own_id != self._id:
            more += b"X-Upstream-Request-Id: %b\r\n" % own_id
        if response.status == 101:
            more += rewrite.WEBSOCKET_HEADERS
            self._become_socket(upstream)
        else:
            more += self._choose_framing(response, upstream.pool)
        if self._client.clients.router.browsers.separates_owners:
            more += confine(request, response, self._grant)
        # The gateway answers the preflight of a request with a key, and of any request that it routes by its model.
        is_public = service.spec.is_public and self.model is not None
        allows_any_origin = b"origin" in request.fields and (self._grant.is_explicit or is_public)
        return rewrite.response_head(
            request, response, self._stripped_prefix, more, allows_any_origin=allows_any_origin
        )

    def _become_socket(self, upstream: Upstream) -> None:
        """Relay a WebSocket's frames in both directions from now on, until one side closes."""
        self.is_socket = True
        self._is_reusable = False
        self._response_left = UNTIL_CLOSE
        upstream.deadline = math.inf
        self._frames = Frames(), Frames()
        self.from_client(self._client.take_backlog())

    def _choose_framing(self, response: ResponseHead, pool: Pool) -> bytes:
        """Decide how the client finds the body's end, and whether its connection stays open. Return the headers."""
        request = self._request
        assert self._plan is not None
        headers = b""
        if (self._plan.engine_ids is not None or pool.is_url) and response.length:
            self._filter = self._plan.body_filter(response, pool)  # which changes the length
            response.fields = {name: text for name, text in response.fields.items() if name != b"content-length"}
        is_length_unknown = response.length < 0 or self._filter is not None
        if is_length_unknown:
            self._response_chunks = ChunkedBody() if response.length == CHUNKED else None
            if request.is_modern:
                self._is_rechunked = True
                headers = rewrite.CHUNKED_HEADER
            else:
                self._is_reusable = False  # HTTP/1.0 has no chunks, so only a close can end the body
        self._is_reusable &= not self.awaits_body and not self._client.clients.is_retiring
        return headers + rewrite.connection_header(request, self._is_reusable)

    # --- the end ---

    def _complete(self, *, is_reusable: bool) -> None:
        upstream = self._upstream
        assert upstream is not None
        if upstream.is_single_use:
            # A close would hold the port for a minute, and many POSTs would leave none for other requests.
            upstream.user = None
            upstream.reset()
        elif is_reusable and not self.awaits_body and not upstream.unsent:
            self._upstream = None
            upstream.pool.put_back(upstream)
        self.end(is_complete=True)
        self._client.exchange_ended(is_reusable=self._is_reusable)

    def reauthorize(self) -> None:
        """End the request if its key has been revoked, or if it has none and its service is no longer public."""
        self._client.clients.router.keys.recheck(self._grant)
        if self._destination is None:
            return
        if not self._grant.allows(spec := self._destination.access):
            self.refuse(self._grant.refusal(None if self._destination.service.is_url else spec))
        elif self._plan is not None and self._plan.lacks_management_key(self._grant, spec):
            self.refuse(self._grant.management_refusal(spec, self._destination.target.partition(b"?")[0]))

    def refuse(self, refusal: Refusal) -> None:
        self._reason = refusal.reason[:REASON_CHARACTERS_MAX]
        if refusal.code == "invalid_api_key" and not self._grant.unknown_digest:
            self._reason = with_cause(refusal.code, refusal.message)
        if self._is_responding:
            if refusal.status >= 500 and not self.is_socket:
                self._failure = self._failure or "cut"
            # Closing without the rest of the body tells the client that the response is incomplete.
            self.end()
            self._client.exchange_ended(is_reusable=False)
        else:
            self._status, self._failure = refusal.status, "gateway" if refusal.status >= 500 else None
            if self.service is None:
                self._client.clients.rejected[refusal.code] += 1
                if refusal.code == "not_ready":  # a load balancer's checks would displace the real failures
                    self._is_recorded = True
            elif refusal.code == "service_stopped" and self._has_successor():
                return self._route_again()
            elif self._plan is not None and self._plan.after_refusal(refusal, self._grant):
                if refusal.code == "no_ready_replica" and not self.service.is_failing:
                    self._failure = None  # a model that is asleep or starting has not failed
                return self._start_again()
            browsers = self._client.clients.router.browsers
            self._reply(browsers.refusal_reply(self._request, refusal, self._destination), is_public=True)
        return None

    def _reply(self, reply: Reply, *, is_public: bool = False) -> None:
        request = self._request
        is_reusable = self._is_reusable and not self.awaits_body and not self._client.clients.is_retiring
        headers = rewrite.connection_header(request, is_reusable) + self._id_header
        if self._plan is not None:
            headers += self._plan.left_header
        if b"origin" in request.fields and (is_public or self._grant.is_explicit) and request.method != b"OPTIONS":
            headers += rewrite.ANY_ORIGIN + rewrite.EXPOSED_HEADERS
        self._client.write(reply.encoded(headers, with_body=request.method != b"HEAD"))
        self.end()
        self._client.exchange_ended(is_reusable=is_reusable)

    def end(self, *, is_complete: bool = False) -> None:
        """Release everything that the request holds."""
        if self._buffered:
            self._drop_body()
        if self._upstream is not None:
            self._upstream.abandon()
            self._upstream = None
        self._note_failure()
        replica = None if self.lease is None or self.pool is None else self.pool.target.replica
        if self.service is not None:
            self._count(self.service.traffic, is_complete)
            self._add_held_time()
            self.service.end(self, is_complete=is_complete)
        tokens = self._end_plan(is_complete)
        # The gateway's own pages, such as its health check, have neither a destination nor a status here.
        is_own_page = self._destination is None and not self._status
        if not self._is_recorded and not is_own_page:
            self._record(replica, tokens, is_complete)

    def _note_failure(self) -> None:
        """Note a failure that no status shows: an error within a stream, or a wait for a replica that never came."""
        if self._plan is not None and self._plan.stream_error:
            self._failure = "replica"
            self._reason = self._plan.stream_error
        elif self._tally is not None and self._tally.has_error:
            self._failure = "replica"
            self._reason = "sent an error event"
        elif not self._status and self.service is not None and not self.service.has_replica:
            self._reason = f"{self.service.name} had no ready replica"

    def _end_plan(self, is_complete: bool) -> Tokens | None:
        """End the plan, if there is one, and return the request's tokens."""
        plan = self._plan
        if plan is None:
            return None
        self._plan = None
        times = (self.arrived_at, self._first_byte_at, self._client.loop.now)
        if self._tally is not None:
            self._tally.events += self._plain_events
        # Nothing is charged for an error, unless the client has left, or was cut off, while a replica worked.
        costs_tokens = self._was_sent and self._status < 300 and not plan.stream_error
        return plan.end(self._client.clients.router.metering, times, costs_tokens, is_complete)

    def _add_held_time(self) -> None:
        """Add the wait at the current service, which the request is about to leave."""
        is_sent = self._was_sent or self.lease is not None
        self._held_seconds += (self.sent_at if is_sent else self._client.loop.now) - self.arrived_at

    def _record(self, replica: int | None, tokens: Tokens | None, is_complete: bool) -> None:
        self._is_recorded = True
        destination = self._destination
        keys = self._grant.keys
        key = keys[0] if keys else self._grant.former_key
        model = target = ""
        if destination is not None:
            target = destination.service.name
            model = (destination.model or "") if destination.route is None else destination.route.name
            if len(keys) > 1:
                key = self._grant.key_for(destination.access) or key
        elif keys or self._named_model:
            model = recordable_model(self._named_model or model_in_query(self._request.target) or "")
        forwarded_for = self._request.fields.get(b"x-forwarded-for")
        status = self._response.status if self._is_responding and self._response is not None else self._status
        seconds = self._client.loop.now - self._began_at
        first_token_seconds = seconds if is_complete else None
        if self._first_byte_at:
            first_token_seconds = self._first_byte_at - self._began_at
        was_answered = first_token_seconds is not None or self.is_socket
        # Keywords would cost every request more time.
        record = RequestRecord(
            self._id,
            time.time(),
            outcome_of(status, self._failure is not None, was_answered, bool(self._moves)),
            status,
            "" if key is None else key.rules.owner,
            "" if key is None else key.id,
            model,
            target,
            replica,
            self._held_seconds,
            first_token_seconds,
            seconds,
            tokens,
            self._reason,
            self._moves,
            self._client.address.decode(),
            forwarded_address(forwarded_for[-FORWARDED_BYTES_MAX:]) if forwarded_for else "",
            self._grant.unknown_digest if self._reason == "invalid_api_key" else "",
            (self._early_finish_reason or finish_reason_in(self._last_reads)) if tokens and tokens[2] else "",
        )
        self._client.clients.recent.add(record)

    def _count(self, meter: TrafficMeter, is_complete: bool) -> None:
        meter.by_status[self._status // 100] += 1
        if self._failure is not None:
            meter.failures[self._failure] += 1
        if not self.is_socket:
            seconds = self._client.loop.now - self.arrived_at
            meter.duration.observe(seconds)
            if self._first_byte_at:
                meter.first_byte.observe(self._first_byte_at - self.arrived_at)
            elif is_complete:
                meter.first_byte.observe(seconds)
