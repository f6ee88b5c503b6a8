"""Take in one HTTP request: read as much of its body as routing and counting need, route it, and admit it.

A body is read whole if it is small or for a model's engine, and otherwise until its model and its ids are known. A
large one is scanned in the background. The rest is streamed. exchange.py continues from `_begin`.

    start ──> from_client ──> _proceed ──> _begin
                   ^            │   ^
                   └─ more body ┘   └─ _read_more, for a body that is read in the background

Every request takes this path, so the common case of a small body in one read stays inline, and only rare cases have
methods of their own.
"""

import math
from codecs import BOM_UTF8

from gpulayer.core.gateway.engine_paths import PLAIN_PATHS, is_inference, normal_path
from gpulayer.core.gateway.form import Form, is_form
from gpulayer.core.gateway.json_members import Steps
from gpulayer.core.gateway.large_body import LargeBody
from gpulayer.core.gateway.request_body import NO_FIELDS, SMALL_BODY_BYTES, Body, Parts, fields_of
from gpulayer.core.gateway.websocket import Frames
from gpulayer.gateway.http.client import Client
from gpulayer.gateway.http.messages import (
    CHUNKED,
    ChunkedBody,
    Malformed,
    RequestHead,
    chunk,
)
from gpulayer.gateway.http.replies import SIGN_IN_PATH, Refusal, Reply
from gpulayer.gateway.replicas.service import Call
from gpulayer.gateway.replicas.upstream import Upstream
from gpulayer.gateway.routing.destination import Destination
from gpulayer.gateway.routing.inference import is_charged
from gpulayer.gateway.routing.model_list import Listing
from gpulayer.gateway.routing.plan import RequestPlan
from gpulayer.gateway.routing.stored_responses import is_responses_path
from gpulayer.model.serving.gateway import MODEL_BYTES_MAX

# A body up to this size is read before a replica is chosen. A longer one is streamed over a new connection.
SMALL_BYTES = 2**20
# A whole batch of such bodies can be decoded without a noticeable delay, whatever their shape.
TINY_BYTES = 2048
# A key's limits are checked before a longer body is read. That refusal closes the connection.
UNCHECKED_BYTES = 64 * 1024
# How much of a body is read to find its model, or the id of a stored response.
READ_BYTES_MAX = 64 * 2**20
SIGN_IN_BYTES_MAX = 16 * 1024
BUFFERED_BYTES_MAX = 512 * 2**20
# In addition, for bodies up to SMALL_BYTES, so that a few large ones cannot shut out ordinary requests.
RESERVED_BYTES = 128 * 2**20
_JSON_AFTER_BOM = tuple(BOM_UTF8 + first for first in (b"{", b" ", b"\t", b"\r", b"\n"))
# A client decides how long a generation may take. This only ends what it has forgotten.
SILENCE_SECONDS = 3600.0


class Intake(Call):
    __slots__ = (
        *("_body", "_buffered", "_chunks", "_client", "_destination", "_form", "_form_model", "_frames", "_grant"),
        *("_is_reusable", "_left", "_parts", "_plan", "_reading", "_received", "_request", "_upstream", "awaits_body"),
        "_named_model",
    )

    def __init__(self, client: Client, request: RequestHead) -> None:
        Call.__init__(self)
        self._client = client
        self._request = request
        self._grant = client.clients.router.keys.take(request)
        self._grant.open_job = client.open_job
        self._destination: Destination | None = None
        self._plan: RequestPlan | None = None
        self._upstream: Upstream | None = None
        self._is_reusable = request.is_reusable
        self._frames: tuple[Frames, Frames] | None = None
        """Of a WebSocket: from the client, and from the replica."""
        # The request's body.
        self.awaits_body = request.length != 0
        self._left = request.length
        self._chunks = ChunkedBody() if request.length == CHUNKED else None
        self._received: bytes | bytearray = b""
        self._buffered = 0
        """The bytes that count against the worker's memory for bodies."""
        self._body: Body | None = None
        """Set once it is complete."""
        self._reading: Steps[Body] | None = None
        self._form: Form | None = None
        self._form_model: slice | None = None
        self._named_model = ""
        self._parts: Parts | None = None
        """The whole body for the current destination."""

    def _begin(self, plan: RequestPlan) -> None:
        """Pass the admitted request to the plan's destination."""
        raise NotImplementedError

    def _reply(self, reply: Reply, *, is_public: bool = False) -> None:
        """Send one of the gateway's own responses, and end the request."""
        raise NotImplementedError

    @property
    def wants_input(self) -> bool:
        return self.awaits_body or self.is_socket

    def start(self, data: bytes) -> None:
        """Route the request. `data` is the input that followed its head."""
        client = self._client
        request = self._request
        if data and not self.awaits_body:
            client.keep(data)  # the start of the client's next request
        try:
            if client.used_port is None:
                routed = client.clients.router.route(request, self._grant)
            else:
                routed = client.clients.router.route_for_job(request, self._grant, client.used_port)
            may_be_large = request.length == CHUNKED or request.length > UNCHECKED_BYTES
            if may_be_large and not isinstance(routed, Reply | Listing):
                self._check_limits(routed)
        except Refusal as refusal:
            return self.refuse(refusal)
        if isinstance(routed, Reply):
            return self._reply(routed)
        if isinstance(routed, Listing):
            return client.clients.router.lengths.reply(routed, self._listed)
        self._destination = routed  # None if only the body can tell
        if not self.awaits_body:
            client.deadline = math.inf
            return self._proceed()
        # A client that has begun to send its body is not waiting for permission.
        if not data and request.is_modern and request.fields.get(b"expect", b"").lower() == b"100-continue":
            client.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        return self.from_client(data)

    def _check_limits(self, destination: Destination | None) -> None:
        """Raise Refusal for a key that is over a limit, before a large body is read."""
        request = self._request
        client = self._client
        if destination is None:
            has_models, target = True, request.target  # the body will name the model
        else:
            has_models = bool(destination.service.spec.models)
            target = destination.target
        path = target.partition(b"?")[0]
        uses_tokens = has_models and is_charged(request.method, path)
        client.clients.router.metering.check_any(
            self._grant.keys, client.loop.now, is_model=has_models, uses_tokens=uses_tokens
        )

    def _listed(self, reply: Reply) -> None:
        current: object = self._client.exchange
        if current is self and not self._client.is_closed:
            self._reply(reply, is_public=self._client.clients.router.models.has_public)

    def from_client(self, data: bytes) -> None:
        """Take the client's next input: a part of the body, or a WebSocket's frames."""
        client = self._client
        upstream = self._upstream
        if self.is_socket:
            self._follow_frames(0, data)
            return self._forward(data)

        # 1. Remove the framing, and find out whether the body is complete.
        if self._chunks is None:
            if len(data) > self._left:
                client.keep(data[self._left :])  # the start of the client's next request
                data = data[: self._left]
            self._left -= len(data)
            self.awaits_body = self._left > 0
        else:
            try:
                data, is_complete = self._chunks.feed(data)
            except Malformed as error:
                return self.refuse(Refusal(error.status, "invalid_request", str(error)))
            self.awaits_body = not is_complete
            if self._chunks.has_surplus:  # input after the last chunk is not kept, so no next request can be read
                self._is_reusable = False
        if not self.awaits_body:
            client.rearm()

        # 2. Stream it if a replica is connected, and otherwise buffer it.
        if upstream is not None and upstream.is_open:
            return self._forward(data if self._chunks is None else chunk(data, not self.awaits_body))
        if self._buffered:
            # One growing buffer: a list of many tiny reads would take far more memory than their bytes.
            if isinstance(self._received, bytes):
                self._received = bytearray(self._received)
            self._received += data
            is_small = len(self._received) <= SMALL_BYTES
            allowed_bytes = BUFFERED_BYTES_MAX + RESERVED_BYTES if is_small else BUFFERED_BYTES_MAX
            if client.clients.buffered_bytes + len(data) > allowed_bytes:
                return self.refuse(
                    Refusal(503, "gateway_overloaded", "the gateway's memory for request bodies is full")
                )
        else:
            self._received = data
        self._buffered += len(data)
        client.clients.buffered_bytes += len(data)

        # 3. Try to route the request. If it is already waiting for a replica, the rest of a large body can wait too.
        if self.service is None:
            self._proceed()
        elif self.awaits_body and self._buffered > SMALL_BYTES:
            self._pause_client()
        return None

    def _proceed(self) -> None:
        """Pass the request to its service, if enough of its body has arrived. Otherwise, this is called again later."""
        request = self._request
        destination = self._destination
        client = self._client
        if self._body is None and not self.awaits_body:
            self._read_body()
            if self._body is None:  # it is being read in the background
                return None
        try:
            # 1. Find the destination.
            if destination is None:
                found = self._route_by_body()
                if found is None:
                    return None
                if not isinstance(found, Destination):
                    return self._reply(found)
                destination = self._destination = found
            elif self.awaits_body and 0 < request.length <= SMALL_BYTES:
                return None  # a small body is read whole

            # 2. Wait for the rest of the body if the plan needs it.
            path = None
            if destination.target not in PLAIN_PATHS and destination.service.spec.has_models:
                path = normal_path(destination.target)
                if self._body is None and is_responses_path(path):
                    self._check_size("the id of a stored response", "send fewer or smaller files")
                    return None
            if self._body is None and self._is_worth_reading(destination):
                return None

            # 3. Admit the request.
            plan = RequestPlan(request, destination, path, self._body, self._form_model)
            plan.admit(client.clients.router.metering, self._grant, client.loop.now)
        except Refusal as refusal:
            return self.refuse(refusal)
        self._plan = plan
        return self._begin(plan)

    def _is_worth_reading(self, destination: Destination) -> bool:
        """Only in a whole body can the gateway ask for the engine's counts, and tell text from media."""
        request = self._request
        is_json = not is_form(request.header(b"content-type"))
        return is_json and self._is_for_engine(destination) and max(self._buffered, request.length) <= READ_BYTES_MAX

    def _is_for_engine(self, destination: Destination) -> bool:
        return destination.service.spec.has_models and is_inference(self._request.method, destination.target)

    def _read_body(self) -> None:
        """Read the fields of the complete body: at once if it is tiny, and otherwise in the background."""
        data = self._received
        destination = self._destination
        if destination is None:
            is_needed = True  # to find the model
        else:
            spec = destination.service.spec
            is_needed = spec.has_models or spec.policy in ("prefix", "session")
        if data.startswith(_JSON_AFTER_BOM) and (destination is None or self._is_for_engine(destination)):
            data = self._received = data[len(BOM_UTF8) :]  # Windows' tools write it, and only some engines accept it
        if not is_needed or not data:
            self._body = Body(data, NO_FIELDS)
        elif len(data) <= TINY_BYTES:
            self._body = Body(data, fields_of(data))
        else:
            self._reading = self._steps_of_reading(data)
            self._client.loop.background.append((self._read_more, self._client))

    def _steps_of_reading(self, data: bytes | bytearray) -> Steps[Body]:
        if len(data) <= SMALL_BODY_BYTES:
            return Body(data, fields_of(data))
        body = LargeBody(data)
        # The scan would accept a form that is wrapped in a JSON string.
        if not is_form(self._request.header(b"content-type")):
            yield from body.read()
        return body

    def _read_more(self) -> None:
        """Take one step of reading the body, and then proceed or queue the next step."""
        if self._reading is None:  # the request has ended
            return
        try:
            next(self._reading)
        except StopIteration as end:
            self._body = end.value
            self._reading = None
        if self._reading is None:
            self._proceed()
        else:
            self._client.loop.background.append((self._read_more, self._client))

    def _check_size(self, wanted: str, hint: str) -> None:
        """Raise Refusal if the body is too long to be searched for `wanted`."""
        if max(self._buffered, self._request.length) > READ_BYTES_MAX:
            text = f"the gateway reads at most {READ_BYTES_MAX // 2**20} MiB of a body to find {wanted}"
            raise Refusal(413, "too_large", text, hint)

    def _route_by_body(self) -> Destination | Reply | None:
        """Route a request whose path names no service. Returns None if more of its body must arrive first."""
        request = self._request
        body = self._body
        if request.target == SIGN_IN_PATH:
            return self._sign_in()
        models = self._client.clients.router.models
        model = None if body is None else body.fields.model
        if model is None:
            model = self._model_of_form()
        if model is not None:
            self._named_model = model
            return models.by_name(model, request, self._grant, body)
        hint = "send it to /s/NAME/v1/, which has no limit"
        self._check_size("its model", hint)
        if body is None:
            return None
        if body.excess:
            raise Refusal(413, "too_large", body.excess, hint)
        return models.by_query(request, self._grant)

    def _sign_in(self) -> Reply | None:
        """Answer the sign-in form. Returns None until all of it has arrived."""
        client = self._client
        request = self._request
        if max(self._buffered, request.length) > SIGN_IN_BYTES_MAX:
            raise Refusal(413, "too_large", f"the sign-in form exceeds {SIGN_IN_BYTES_MAX // 1024} KiB")
        if self._body is None:
            return None
        return client.clients.router.sign_in(request, self._grant, bytes(self._body.data), is_secure=client.is_secure)

    def _model_of_form(self) -> str | None:
        """Return the model as soon as a form has named it, because a huge file may follow."""
        if self._form is None:
            content_type = self._request.header(b"content-type")
            self._form = Form(content_type if is_form(content_type) else b"")
        place = self._form.model_in(self._received)
        if place is None:
            return None
        self._form_model = place
        # One byte more than any model's name has, so that a longer value matches none.
        end = min(place.stop, place.start + MODEL_BYTES_MAX + 1)
        model = self._received[place.start : end].decode(errors="replace")
        if self.awaits_body and model in self._client.clients.router.models.routes:
            return None  # a route needs the whole form, to change the name or to send it again
        if self.awaits_body and self._grant.job_key is not None:
            return None  # a job's name for its model may have to be changed too
        return model

    def _drop_body(self) -> None:
        self._client.clients.buffered_bytes -= self._buffered
        self._received = b""
        self._buffered = 0
        self._body = self._parts = self._reading = None

    def _forward(self, data: bytes) -> None:
        assert self._upstream is not None
        if self._upstream.queued:  # earlier parts must be sent first
            self._upstream.write_parts((data,))
        else:
            self._upstream.write(data)
        self._forwarded()

    def _forwarded(self) -> None:
        assert self._upstream is not None
        if not self.is_socket:
            self._upstream.deadline = self._upstream.loop.now + SILENCE_SECONDS
        if self._upstream.unsent and self.wants_input:
            self._pause_client()

    def _pause_client(self) -> None:
        self._client.pause()
        self._client.rearm()

    def _follow_frames(self, direction: int, data: bytes) -> None:
        """Tell the service when a WebSocket is used. `direction` is 0 from the client, and 1 from the replica."""
        assert self._frames is not None
        if self._frames[direction].feed(data) and self.service is not None:
            self.service.socket_used(self)
