"""Decide what happens to one routed request: its limits, its body for each destination, and the next destination.

No I/O. A request starts again only while `body` is set, which needs the whole body and ends with the first byte of the
response that the client gets.

For example, a client asks for the route `chat`, whose targets are a local model and then a provider's URL. The local
model is the first *destination*, and `prepare` writes that model's name into the body. If it answers 500,
`after_response` moves the plan on to the provider, and exchange.py starts the request again. A *call* is the request as
its service sees it (service.py). `end` charges the tokens to the key.

The exchange calls `admit` once, `prepare` for each destination, `begin_response`, and `end`. `others` has the route's
remaining targets. A *stored response* is one that an engine keeps for /v1/responses. Clients get its id *sealed*, which
means encrypted for their key, and `_open_ids` decrypts it. A key's *outside budget* limits its tokens at URLs.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import quote

from msgspec.structs import replace

from gpulayer.core.gateway.balancer import NO_HINTS
from gpulayer.core.gateway.engine_paths import needs_management_key
from gpulayer.core.gateway.first_event import FirstEvent
from gpulayer.core.gateway.form import is_form
from gpulayer.core.gateway.limits import KeyMeters
from gpulayer.core.gateway.provider_errors import FLAGGED, TOO_LONG, with_cause
from gpulayer.core.gateway.request_body import NO_BODY, NO_FIELDS, Body, Parts, spliced
from gpulayer.core.gateway.response_ids import Sealer, own_request_id
from gpulayer.core.gateway.tally import BYTES_PER_TOKEN, Tally
from gpulayer.core.gateway.url_calls import OPERATIONS, Redactor
from gpulayer.gateway.http import affinity, rewrite
from gpulayer.gateway.http.messages import RequestHead, ResponseHead
from gpulayer.gateway.http.replies import Refusal
from gpulayer.gateway.outside.url_service import UrlService
from gpulayer.gateway.replicas.service import Call
from gpulayer.gateway.replicas.upstream import Pool
from gpulayer.gateway.routing.alternatives import Alternatives
from gpulayer.gateway.routing.destination import Destination
from gpulayer.gateway.routing.inference import Inference, is_charged
from gpulayer.gateway.routing.keys import Grant
from gpulayer.gateway.routing.metering import Metering, limit_headers
from gpulayer.gateway.routing.stored_responses import at_replica, id_in, is_responses_path, not_found, stored_response
from gpulayer.model.serving.gateway import ExposedService, GatewayKey
from gpulayer.model.serving.request_record import Tokens

_MODEL_PARAMETER = re.compile(rb"(?<=[?&]model=)[^&]*")
_ACCEPT_ENCODING = re.compile(rb"(?im)^accept-encoding:.*\n")
# The highest estimate for a body that the gateway cannot read.
UNREAD_TOKENS_MAX = 2**18
# For a form, or a body that is too long to be read first, which is mostly images or sound. It gives about 30 tokens
# for a second of uncompressed speech.
UPLOAD_BYTES_PER_TOKEN = 1024

type BodyFilter = Callable[[bytes, bool], bytes]
"""Takes the next part of a response's body and whether it is the last, and returns what the client gets now."""


class RequestPlan:
    __slots__ = (
        *("engine_ids", "_fields", "_form_model", "_is_sticky", "_key", "_may_ask_usage", "_meter", "_normal_path"),
        *("others", "_path", "_request", "body", "destination", "inference"),
        *("_may_lack_v1", "_url_key", "left_header", "_key_headers", "stream_error"),
    )

    def __init__(
        self,
        request: RequestHead,
        first: Destination,
        normal_path: bytes | None,
        body: Body | None,
        form_model: slice | None,
    ) -> None:
        """`body` is None if it is still arriving. `form_model` is where a form has named the model.

        `normal_path` is None if the path needs no check: it is a plain one, or its service has no models.
        """
        self._request = request
        self._path = first.target.partition(b"?")[0]
        self._normal_path = normal_path
        self.body = body
        self._form_model = form_model
        self._fields = NO_FIELDS if body is None else body.fields
        self.destination = first
        self.others = Alternatives(first.others) if first.others and body is not None else None
        self._may_lack_v1 = self._path in OPERATIONS and first.model is not None
        self._key: GatewayKey | None = None
        self._meter: KeyMeters | None = None
        self._may_ask_usage = True
        self._is_sticky = False
        self.engine_ids: dict[str, object] | None = None
        """For a request about stored responses: the fields whose ids the engine knows by other names."""
        self.inference: Inference | None = None
        self.left_header = b""
        """Names each server outside the cluster that has got the request, also if another target then answers."""
        self._url_key = b""
        self._key_headers: Sequence[bytes] = ()
        """The headers for the current URL's key that it has not refused."""
        self.stream_error = ""
        """Describes an error that a URL has sent to the client with the status 200."""

    def admit(self, metering: Metering, grant: Grant, now: float) -> None:
        """Raise Refusal unless the request's keys allow it, within their limits. Otherwise, `end` must follow."""
        first = self.destination
        spec = first.service.spec if first.route is None else first.access
        path = self._normal_path
        if path is not None and self.lacks_management_key(grant, spec):
            raise grant.management_refusal(spec, self._path)
        if (self._fields.previous_response_id and spec.has_models) or (path is not None and is_responses_path(path)):
            self._open_ids(grant)
            spec = self.destination.access
        if (key := grant.key_for(spec)) is not None:
            is_model = bool(spec.models)
            uses_tokens = is_model and (self._request.is_websocket or is_charged(self._request.method, self._path))
            if (key.outside_budget or key.stays_inside) and first.route is not None:
                self._keep_to_outside_budget(metering, key, now)
            self._key, self._meter = key, metering.admit(key, now, is_model=is_model, uses_tokens=uses_tokens)

    def _keep_to_outside_budget(self, metering: Metering, key: GatewayKey, now: float) -> None:
        """Once that budget is spent, leave only the targets in the cluster. Raises Refusal if there is none."""
        refusal = metering.why_not_outside(key, now)
        if refusal is None:
            return
        if self.others is not None:
            self.others.keep_only(lambda each: not each.service.is_url)
        if self.destination.service.is_url:
            inside = None if self.others is None else self.others.take(None)
            if inside is None:
                raise refusal
            self.destination = inside

    def lacks_management_key(self, grant: Grant, spec: ExposedService) -> bool:
        """This is asked for every service that a request reaches, by whichever URL it came."""
        return (
            self._normal_path is not None
            and needs_management_key(self._request.method, self._normal_path, spec.has_built_in_engine)
            and not grant.manages(spec)
        )

    def _open_ids(self, grant: Grant) -> None:
        """Give the request its engine's ids, and no destination but their service. Raises Refusal."""
        body = self.body
        fields = self._fields
        first = self.destination
        if body is None or (body.data and fields is NO_FIELDS):
            # An engine may read what the gateway cannot, and find an id there.
            problem = (body and body.excess) or "the body is not an uncompressed JSON object in UTF-8"
            raise Refusal(400, "invalid_request", problem)
        self.engine_ids = {}
        if (id := id_in(self._normal_path or b"")) is not None:
            stored = stored_response(id, grant)
            first = replace(at_replica(stored, first), target=first.target.replace(id, stored.id, 1))
            if not first.service.pools:
                raise not_found()  # a new replica would not have it
        if previous := fields.previous_response_id:
            stored = stored_response(previous.encode() if isinstance(previous, str) else b"", grant)
            first = at_replica(stored, first)
            self.engine_ids["previous_response_id"] = stored.id.decode()
        if self.lacks_management_key(grant, first.service.spec):
            raise grant.management_refusal(first.service.spec, self._path)
        if fields.request_id is not None:
            key = grant.key_for(first.access)
            self.engine_ids["request_id"] = own_request_id(fields.request_id, "" if key is None else key.digest)
        self.destination, self.others = first, self.others if first.others else None
        # The ids in a compressed response could not be sealed.
        self._request.passed = _ACCEPT_ENCODING.sub(b"", self._request.passed)

    def prepare(self, call: Call) -> Parts | None:
        """Set up the call for the current destination, and return the whole body for it."""
        request = self._request
        destination = self.destination
        body = self.body
        key = self._key
        spec = destination.service.spec
        model = destination.model
        fields = self._fields
        call.replica = destination.replica
        call.model = model
        call.is_counted = not (spec.check_path and destination.is_check(request.method))
        self._guide_choice(call)

        # The body names the model as the destination knows it, and asks for what the metering needs.
        parts: Parts | None = None if body is None else (body.data,)
        changes = self.engine_ids or {}
        # A server outside the cluster always gets a rewritten body, in which no second `model` can hide.
        if model is not None and (model != fields.model or destination.service.is_url):
            if fields.model is not None:
                changes = changes | {"model": model}
            else:
                parts = self._renamed_outside_json(model)
        if spec.models and is_charged(request.method, self._path):
            changes = changes | self._start_metering(call)
        if key is not None and key.rules.limits.background and spec.models:
            call.flow = key.id
            call.is_background = True
            call.is_counted = False

        # The body is kept only as long as it may be needed again.
        if not self._may_be_sent_again():
            self.body = None
        return body.with_fields(changes) if changes and body is not None else parts

    def _may_be_sent_again(self) -> bool:
        """Return whether a failure could lead to another target, or to a second try with another path or body."""
        has_asked_for_usage = self.inference is not None and self.inference.asks_usage
        return bool(self.others or self._may_lack_v1 or has_asked_for_usage or self.destination.service.is_url)

    def _guide_choice(self, call: Call) -> None:
        """Tell the balancer what it needs to choose the call's replica."""
        destination = self.destination
        policy = destination.service.spec.policy
        if policy == "session":
            self._keep_session(call)
        else:
            call.hints = (self.body or NO_BODY).hints(policy, None)
            call.preferred = None
            self._is_sticky = False
        if destination.preferred is not None:
            call.preferred = destination.preferred
            self._is_sticky = False

    def _start_metering(self, call: Call) -> dict[str, Any]:
        """Estimate the request's tokens, and return the fields to change so that the engine reports the real count."""
        request = self._request
        body = self.body
        fields = self._fields
        spec = self.destination.service.spec
        model = self.destination.model or (fields.model if fields.model in spec.models else None) or spec.models[0]
        inference = self.inference = Inference(spec, model, self._normal_path or self._path)
        if self._key is not None:
            call.flow = self._key.flow
        if b"accept-encoding:" in request.passed.lower():  # the counts in a compressed response cannot be read
            request.passed = _ACCEPT_ENCODING.sub(b"", request.passed)
        if body is None or fields is NO_FIELDS:
            size = max(request.length, len((body or NO_BODY).data))
            is_upload = body is None or is_form(request.header(b"content-type"))
            per_token = UPLOAD_BYTES_PER_TOKEN if is_upload else BYTES_PER_TOKEN
            inference.estimated_input = min(size // per_token, UNREAD_TOKENS_MAX)
            return {}
        inference.estimated_input = call.hints.tokens or body.estimated_tokens()
        return inference.asking_for_usage(fields) if fields.stream and self._may_ask_usage else {}

    def _keep_session(self, call: Call) -> None:
        """Send a session's requests to one replica: by the session's hints, or else by the affinity cookie."""
        request = self._request
        before = call.preferred if self._is_sticky else affinity.take_replica(request)
        named = request.header(b"x-session-id") or (request.header(b"mcp-session-id") if before is None else b"")
        call.hints = (self.body or NO_BODY).hints("session", named)
        self._is_sticky = call.hints is NO_HINTS and call.replica is None
        call.preferred = before if self._is_sticky else None

    def _renamed_outside_json(self, model: str) -> Parts | None:
        """Put the name by which the destination knows the model in the query and the form, and return the body."""
        body = self.body
        destination = self.destination
        if b"model=" in destination.target:
            self.destination = replace(
                destination, target=_MODEL_PARAMETER.sub(quote(model).encode(), destination.target)
            )
        if body is None:
            return None
        return (body.data,) if self._form_model is None else spliced(body.data, [(self._form_model, model.encode())])

    def leave_cluster(self, pool: Pool) -> bytes:
        """Return the request's head for a server outside the cluster."""
        service = self.destination.service
        assert isinstance(service, UrlService)
        # The secret may change before the response has ended.
        self._url_key = service.key.value
        if (line := b"X-Gpulayer-Left-Cluster: %b\r\n" % service.base.authority.encode()) not in self.left_header:
            self.left_header += line
        self._key_headers = self._key_headers or service.key_headers(self._request)
        return service.request_head(self._request, pool, self._key_headers[0])

    def without_key(self, cause: str) -> str:
        """Return the cause of a server's error, unless the server has put its key there."""
        if cause.startswith((FLAGGED, TOO_LONG)):  # the gateway's own words, which may contain a key such as "x"
            return cause
        return "" if self._url_key and self._url_key in cause.encode() else cause

    # --- starting again ---

    def recheck(self, metering: Metering, now: float) -> None:
        """Raise Refusal if the key's tokens have run out while the request has waited. No target then gets it."""
        is_socket_to_model = self._request.is_websocket and bool(self.destination.service.spec.models)
        if self._key is not None and (self.inference is not None or is_socket_to_model):
            try:
                metering.recheck(self._key, self._meter, now)
                if self.destination.service.is_url and (refusal := metering.why_not_outside(self._key, now)):
                    raise refusal
            except Refusal:
                self.others = None
                raise

    def tries_another_key_header(self, status: int) -> bool:
        """Return whether the request goes to the same URL again, with the key in another header."""
        if status not in (401, 403) or not self._url_key or len(self._key_headers) < 2:
            return False
        self._key_headers = self._key_headers[1:]
        service = self.destination.service
        assert isinstance(service, UrlService)
        service.first_key_header = self._key_headers[0]
        return True

    def after_refusal(self, refusal: Refusal, grant: Grant) -> bool:
        """Move on after one of the gateway's own errors, and return whether there is another destination."""
        was_not_ready = refusal.code == "no_ready_replica"
        return (refusal.status >= 500 or refusal.status == 429) and self.move_on(grant, may_return=was_not_ready)

    def after_response(self, status: int, cause: str, grant: Grant) -> bool:
        """Move on after a replica's error, and return whether the request starts again."""
        if cause.startswith(TOO_LONG) and status in (400, 413, 422):
            return self._move_long_prompt(grant)
        if cause == FLAGGED and status == 403:
            return self.move_on(grant)
        # A server outside the cluster may have retired the model, or may lack this API.
        if status >= 500 or status == 429 or (status == 404 and self.destination.service.is_url):
            return self.move_on(grant)
        if status in (400, 422) and self.inference is not None and self.inference.asks_usage:
            self._may_ask_usage = False  # a strict server may not know the option
            return True
        destination = self.destination
        has_v1 = destination.target.startswith(b"/v1/")
        if status == 404 and self._may_lack_v1 and not has_v1 and self.body is not None:
            # It was sent as it came, because llama.cpp's /completions and /embeddings differ from those below /v1.
            self.destination = replace(destination, target=b"/v1" + destination.target)
            return True
        return False

    def after_error_event(self, cause: str, grant: Grant) -> bool:
        """Move on after an error with the status 200, and return whether there is another destination."""
        return (cause.startswith(TOO_LONG) and self._move_long_prompt(grant)) or self.move_on(grant)

    def _move_long_prompt(self, grant: Grant) -> bool:
        """Clients size their prompts for the main target, so only its refusal is final."""
        if self.others is None or self.destination.is_main:
            return False
        self.others.keep_only(lambda each: self._is_permitted(each, grant))
        return self._go_to(self.others.take_for_long_prompt())

    def move_on(self, grant: Grant, *, may_return: bool = False) -> bool:
        """Take the next target, and return whether there is one."""
        if self.others is None:
            return False
        self.others.keep_only(lambda each: self._is_permitted(each, grant))
        return self._go_to(self.others.take(self.destination if may_return else None))

    def _is_permitted(self, destination: Destination, grant: Grant) -> bool:
        return grant.allows(destination.access) and not self.lacks_management_key(grant, destination.service.spec)

    def _go_to(self, found: Destination | None) -> bool:
        if found is not None:
            self.destination = found
            self._key_headers = ()
        return found is not None

    # --- the response ---

    def begin_response(self, response: ResponseHead, pool: Pool, preferred: int | None, now: float) -> Tally | None:
        """Add headers to the response that the client gets, and return the tally for its body."""
        self.body = self.others = None
        if self.left_header:
            if pool.is_url:
                rewrite.screen(response, self._url_key)
            response.passed += self.left_header
        # At /v1/, one cookie would have to serve all services.
        if self._is_sticky and self.destination.model is None:
            affinity.name_replica(response, pool.target.replica, preferred, self.destination.prefix)
        if self._meter is not None:
            response.passed += limit_headers(self._meter, now)
        return self.inference.begin_response(response) if self.inference is not None and response.status < 300 else None

    def body_filter(self, response: ResponseHead, pool: Pool) -> BodyFilter:
        """Return what hides the engine's ids, and the key of a server outside the cluster."""
        digest = "" if self._key is None else self._key.digest
        sealer = Sealer(self.destination.service.spec.job, pool.target.replica, digest)
        redactor = Redactor(self._url_key if pool.is_url else b"", is_error=response.status >= 400)
        has_ids = self.engine_ids is not None
        is_watched = pool.is_url and response.status == 200
        first = FirstEvent(response.header(b"content-type"))

        def hide(data: bytes, is_last: bool) -> bytes:
            nonlocal is_watched
            data = redactor.feed(data, is_last=is_last)
            if is_watched:
                verdict = first.feed(data, is_last=is_last)
                is_watched = verdict == "undecided"
                if verdict == "error":
                    self.stream_error = with_cause("sent an error", self.without_key(first.cause))
            return sealer.feed(data, is_last=is_last) if has_ids else data

        return hide

    def end(
        self, metering: Metering, times: tuple[float, float, float], is_charged: bool, is_complete: bool
    ) -> Tokens | None:
        """Release the request's limits, and return the tokens that it is charged."""
        if self._meter is not None:
            self._meter.release()
        if is_charged and self.inference is not None:
            return self.inference.charge(metering, self._key, times, is_complete)
        return None
