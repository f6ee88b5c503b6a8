"""Decide what happens to one routed request: its limits, its body for each destination, and the next destination.

No I/O. A request starts again only while `body` is set, which needs the whole body and ends with the first byte of the
response that the client gets.
"""

from __future__ import annotations

import re
from urllib.parse import quote

from msgspec.structs import replace

from gpulayer.core.gateway.balancer import NO_HINTS
from gpulayer.core.gateway.limits import Meter
from gpulayer.core.gateway.request_body import (
    NO_FIELDS,
    Fields,
    estimated_tokens,
    fields_of,
    routing_hints,
    with_fields,
    with_model_part,
)
from gpulayer.core.gateway.tally import BYTES_PER_TOKEN, Tally
from gpulayer.gateway import affinity
from gpulayer.gateway.destination import Destination, searching
from gpulayer.gateway.inference import Inference, is_charged
from gpulayer.gateway.keys import Grant
from gpulayer.gateway.messages import RequestHead, ResponseHead
from gpulayer.gateway.metering import Metering, limit_headers
from gpulayer.gateway.service import Call
from gpulayer.gateway.upstream import Pool
from gpulayer.model.gateway import GatewayKey

_MODEL_PARAMETER = re.compile(rb"(?<=[?&]model=)[^&]*")
# The estimate for a request that is too long to be read first. It is mostly images or sound.
UNREAD_TOKENS_MAX = 2**18
# About 30 tokens for a second of uncompressed speech.
UPLOAD_BYTES_PER_TOKEN = 1024


class Plan:
    __slots__ = (
        *("_fields", "_is_sticky", "_key", "_may_ask_usage", "_meter", "_others", "_path", "_request"),
        *("body", "destination", "inference"),
    )

    def __init__(self, request: RequestHead, first: Destination, body: bytes | None, fields: Fields | None) -> None:
        """`body` is None if it is still arriving, and `fields` if it has not been read."""
        self._request, self._path, self.body = request, first.target.partition(b"?")[0], body
        if fields is None:
            fields = fields_of(body) if body and first.service.spec.models else NO_FIELDS
        if fields.previous_response_id and first.replica is None:
            first = searching((first, *first.others)) or first
        self._fields, self._others, self.destination = fields, first.others, first
        self._key: GatewayKey | None = None
        self._meter: Meter | None = None
        self._may_ask_usage, self._is_sticky = True, False
        self.inference: Inference | None = None

    def admit(self, metering: Metering, grant: Grant, now: float) -> None:
        """Raise Refusal if the request exceeds a limit of its key. Otherwise, `end` must follow."""
        spec = self.destination.service.spec
        if (key := grant.key_for(spec)) is not None:
            uses_tokens = bool(spec.models) and (
                self._request.is_websocket or is_charged(self._request.method, self._path)
            )
            self._key, self._meter = key, metering.admit(key, now, uses_tokens=uses_tokens)

    def prepare(self, call: Call) -> bytes | None:
        """Set up the call for the current destination, and return the whole body for it."""
        request, destination, body, key = self._request, self.destination, self.body, self._key
        spec, model, fields = destination.service.spec, destination.model, self._fields
        call.replica, call.model = destination.replica, model
        call.is_counted = not (spec.check_path and destination.is_check(request.method))
        if spec.policy == "session":
            self._keep_session(call)
        else:
            call.hints, call.preferred, self._is_sticky = routing_hints(spec.policy, body or b"", None), None, False
        if model is not None and model != fields.model:
            body = self._renamed(model)
        if spec.models and is_charged(request.method, self._path):
            model = model or (fields.model if fields.model in spec.models else None) or spec.models[0]
            inference = self.inference = Inference(spec, model, self._path)
            if body is None or fields is NO_FIELDS:
                size = max(request.length, len(body or b""))
                is_upload = request.header(b"content-type")[:10].lower() == b"multipart/"
                per_token = UPLOAD_BYTES_PER_TOKEN if is_upload else BYTES_PER_TOKEN
                inference.estimated_input = min(size // per_token, UNREAD_TOKENS_MAX)
            else:
                inference.estimated_input = call.hints.tokens or estimated_tokens(body)
                if fields.stream and self._may_ask_usage:
                    body = inference.asking_for_usage(body, fields)
            if key is not None:
                call.flow = key.id
        if key is not None and key.rules.limits.background and spec.models:
            call.flow, call.is_background, call.is_counted = key.id, True, False
        if not self._others and not (self.inference is not None and self.inference.asks_usage):
            self.body = None
        return body

    def _keep_session(self, call: Call) -> None:
        request = self._request
        before = call.preferred if self._is_sticky else affinity.take_replica(request)
        named = request.header(b"x-session-id") or (request.header(b"mcp-session-id") if before is None else b"")
        call.hints = routing_hints("session", self.body or b"", named)
        self._is_sticky = call.hints is NO_HINTS and call.replica is None
        call.preferred = before if self._is_sticky else None

    def _renamed(self, model: str) -> bytes | None:
        """Give the request the name by which its destination knows the model."""
        body, destination = self.body, self.destination
        if body is not None and self._fields.model is not None:
            return with_fields(body, {"model": model})
        if b"model=" in destination.target:
            self.destination = replace(
                destination, target=_MODEL_PARAMETER.sub(quote(model).encode(), destination.target)
            )
        return body and with_model_part(body, self._request.header(b"content-type"), model)

    # --- starting again ---

    def has_ready_alternative(self) -> bool:
        return self.body is not None and any(each.service.has_replica for each in self._others)

    def after_refusal(self, status: int, grant: Grant) -> bool:
        """Move on after one of the gateway's own errors, and return whether there is another destination."""
        return (status >= 500 or status == 429) and self._move_on(grant)

    def after_response(self, status: int, body: bytes, grant: Grant) -> bool:
        """Move on after a replica's error, and return whether the request starts again."""
        if self.destination.is_passed_over(status, body):
            return self._move_on(grant)
        if status in (400, 422) and self.inference is not None and self.inference.asks_usage:
            self._may_ask_usage = False  # a strict server may not know the option
            return True
        return False

    def _move_on(self, grant: Grant) -> bool:
        others = [each for each in self._others if grant.allows(each.service.spec)]
        if self.body is None or not others:
            return False
        self.destination = next((each for each in others if each.service.has_replica), others[0])
        self._others = tuple(each for each in others if each is not self.destination)
        return True

    # --- the response ---

    def begin_response(self, response: ResponseHead, pool: Pool, preferred: int | None, now: float) -> Tally | None:
        """Add headers to the response that the client gets, and return the tally for its body."""
        self.body = None
        # At /v1/, one cookie would have to serve all services.
        if self._is_sticky and self.destination.model is None:
            affinity.name_replica(response, pool.target.replica, preferred, self.destination.prefix)
        if self._meter is not None:
            response.passed += limit_headers(self._meter, now)
        return self.inference.begin_response(response) if self.inference is not None and response.status < 300 else None

    def end(self, metering: Metering, times: tuple[float, float, float], is_charged: bool, is_complete: bool) -> None:
        if self._meter is not None:
            self._meter.in_flight -= 1
        if is_charged and self.inference is not None:
            self.inference.charge(metering, self._key, times, is_complete)
