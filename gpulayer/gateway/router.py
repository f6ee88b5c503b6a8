"""Decide what becomes of a request: which service gets it, or which response the gateway gives itself."""

from __future__ import annotations

import re
from urllib.parse import parse_qs, unquote

from msgspec import Struct

from gpulayer.core.gateway.balancer import Balancer
from gpulayer.gateway.keys import ALL_SERVICES, Grant, Keys, cookie_header, is_same_origin
from gpulayer.gateway.messages import RequestHead
from gpulayer.gateway.replies import SIGN_IN_PATH, Refusal, Reply, json_reply, shown, sign_in_page
from gpulayer.gateway.service import Context, Service
from gpulayer.model.gateway import ExposedService
from gpulayer.model.ids import JobId
from gpulayer.wire.gateway import Routes

_SERVICE_PATH = re.compile(rb"/s/([^/?.]*)(?:\.(\d{1,6}))?(?=[/?]|\Z)")
# A path on this host. A browser takes //host and /\host for another host.
_LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]{0,4096}")


class Destination(Struct, frozen=True):
    service: Service
    target: bytes
    """The request target for the replica."""
    prefix: bytes = b""
    """/s/NAME or /s/NAME.2, if the path named the service."""
    replica: int | None = None
    model: str | None = None

    def is_check(self, head: RequestHead) -> bool:
        """Return whether the request is for the path of the service's health check, as from an uptime monitor."""
        path = self.service.spec.check_path
        return bool(path) and head.method in (b"GET", b"HEAD") and self.target.partition(b"?")[0] == path.encode()


class Router:
    def __init__(self, context: Context, domain: str) -> None:
        self.services: dict[JobId, Service] = {}
        self.keys = Keys()
        self._context = context
        self._suffix = b"." + domain.encode() if domain else b""
        self._by_name: dict[bytes, Service] = {}
        self._by_model: dict[str, Service] = {}
        self._has_public_model = False

    def update(self, routes: Routes) -> None:
        self.keys = Keys(routes.keys)
        before, self.services = self.services, {}
        for route in routes.routes:
            service = before.pop(route.service.job, None)
            if service is None:
                service = Service(self._context, route)
            elif service.route != route:
                service.update(route)
            self.services[route.service.job] = service
        for service in before.values():
            service.remove()
        served = [service for service in self.services.values() if service.spec.is_http]
        self._by_name = {service.spec.name.encode(): service for service in served}
        self._by_model = {model: each for each in served for _, models in each.spec.past_models for model in models}
        self._by_model |= {model: service for service in served for model in service.spec.models}
        self._has_public_model = any(service.spec.is_public for service in self._by_model.values())

    def balancer_of(self, job: JobId) -> Balancer | None:
        service = self.services.get(job)
        return None if service is None else service.balancer

    def route(self, head: RequestHead, grant: Grant) -> Destination | Reply | None:
        """Route a request by its head. Return None if that needs its body. Raises Refusal."""
        target = head.target
        if target == SIGN_IN_PATH and head.method == b"POST":
            return None
        destination = self._named(head, target)
        if destination is not None:
            return self._admit(head, grant, destination)
        if target.startswith(b"/v1/"):
            return self._openai(head, grant)
        if target in (b"/healthz", b"/readyz"):
            if self._context.is_leaderless and not self._context.has_daemon:
                raise Refusal(503, "not_ready", "this node's daemon is down", "use another node")
            if self._context.is_leaderless and not any(service.has_replica for service in self.services.values()):
                raise Refusal(503, "not_ready", "this gateway knows no replica and no leader", "use another node")
            return json_reply({"ready": True})
        raise Refusal(
            404, "not_found", f"nothing is served at {shown(target.partition(b'?')[0])}", "use /s/NAME/ or /v1/"
        )

    def by_model(self, model: str | None, target: bytes, grant: Grant) -> Destination:
        """Route a /v1/ request. Raises Refusal."""
        if model is None:
            hint = "send a JSON object or a form with a model field, or use /s/NAME/v1/ for one service"
            raise Refusal(400, "model_required", "the request names no model, or its body is not valid JSON", hint)
        service = self._by_model.get(model)
        if service is None:
            raise Refusal(404, "model_not_found", f"the model {shown(model)} is not served", "see /v1/models")
        if not grant.allows(service.spec):
            raise grant.refusal(service.spec.name)
        return Destination(service, target, model=model)

    def sign_in(self, head: RequestHead, body: bytes, *, is_secure: bool) -> Reply:
        """Store the key from the sign-in form in a cookie. Raises Refusal."""
        form = parse_qs(body.decode("ascii", "replace"))
        key, target = form.get("key", [""])[0].strip().encode(), form.get("next", [""])[0]
        destination = self._named(head, target.encode()) if _LOCAL_PATH.fullmatch(target) else None
        if not is_same_origin(head):
            hint = "a proxy in front of the gateway must pass on the Host header, including its port"
            raise Refusal(400, "invalid_request", "the form's Origin header does not match its Host header", hint)
        if destination is None:
            raise Refusal(400, "invalid_request", "this is not the gateway's sign-in form", "open the service's URL")
        name = destination.service.spec.name
        if self.keys.service_of(key) not in (ALL_SERVICES, name):
            return sign_in_page(name, target.encode(), "That key is unknown, revoked or for another service.")
        cookie = cookie_header(key, destination.prefix or b"/", is_secure=is_secure)
        return Reply(303, b"Location: %b\r\n%b" % (target.encode(), cookie))

    def _named(self, head: RequestHead, target: bytes) -> Destination | None:
        """Return the service that the host name or the path names, if either does."""
        if self._suffix:
            host = head.fields.get(b"host", b"").partition(b":")[0].rstrip(b".").lower()
            if host.endswith(self._suffix):
                name = host.removesuffix(self._suffix)
                # The nodes' own names may be in the same domain.
                if name in self._by_name or not target.startswith((b"/s/", b"/v1/", b"/healthz", b"/readyz")):
                    service, prefix = self._service(name), b"/s/%b/" % name
                    lacks_prefix = service.spec.keeps_prefix and not target.startswith(prefix)
                    return Destination(service, prefix + target[1:] if lacks_prefix else target)
        found = _SERVICE_PATH.match(target)
        if found is None:
            return None
        service, prefix = self._service(found[1]), found[0]
        replica = None if found[2] is None else int(found[2])
        if replica is not None and replica >= max(1, service.spec.replica_end):
            job = service.spec.name
            raise Refusal(404, "not_found", f"{job} has no replica {replica}", f"see gpulayer job status {job}")
        return Destination(service, target if service.spec.keeps_prefix else target[len(prefix) :], prefix, replica)

    def _service(self, name: bytes) -> Service:
        service = self._by_name.get(name)
        if service is None:
            hint = "see gpulayer job list, and expose a service with gpulayer job update NAME --expose"
            raise Refusal(404, "not_found", f"no exposed service is named {shown(name)}", hint)
        return service

    def _admit(self, head: RequestHead, grant: Grant, destination: Destination) -> Destination | Reply:
        spec, prefix = destination.service.spec, destination.prefix
        if prefix and head.target[len(prefix) : len(prefix) + 1] != b"/":
            return Reply(308, b"Location: %b/%b\r\n" % (prefix, head.target[len(prefix) :]))
        if grant.allows(spec):
            is_down = spec.is_idle or (spec.failed_start and not destination.service.pools)
            return _idle_check(spec) if is_down and destination.is_check(head) else destination
        if (reply := _preflight(head)) is not None:
            return reply
        if head.method == b"GET" and b"text/html" in head.header(b"accept"):
            return sign_in_page(spec.name, head.target)
        raise grant.refusal(spec.name)

    def _openai(self, head: RequestHead, grant: Grant) -> Destination | Reply | None:
        if (reply := _preflight(head)) is not None:
            return reply
        if not grant.services and not self._has_public_model:
            raise grant.refusal()
        if head.length:
            return None
        path = head.target.decode("latin-1").partition("?")[0]
        if head.method in (b"GET", b"HEAD") and path.rstrip("/") == "/v1/models":
            models = [name for name, service in sorted(self._by_model.items()) if grant.allows(service.spec)]
            return json_reply({"object": "list", "data": [self._model_document(name) for name in models]})
        if head.method in (b"GET", b"HEAD") and path.startswith("/v1/models/"):
            name = unquote(path.removeprefix("/v1/models/"))
            self.by_model(name, head.target, grant)
            return json_reply(self._model_document(name))
        return self.by_model(model_in_query(head.target), head.target, grant)

    def _model_document(self, name: str) -> dict[str, object]:
        spec = self._by_model[name].spec
        return {"id": name, "object": "model", "created": spec.created_at_utc, "owned_by": spec.name}


def model_in_query(target: bytes) -> str | None:
    """Return the `model` parameter, with which a WebSocket or a GET names its model."""
    return next(iter(parse_qs(target.partition(b"?")[2].decode("latin-1")).get("model", ())), None)


def _idle_check(spec: ExposedService) -> Reply:
    """Answer a health check for a service that is idle or cannot start, without waking it. Raises Refusal."""
    if spec.failed_start:
        text = f"{spec.name} has no replica, and its last start failed: {spec.failed_start}"
        raise Refusal(503, "start_failed", text, f"see gpulayer job status {spec.name}")
    return json_reply({"state": "idle"})


def _preflight(head: RequestHead) -> Reply | None:
    """Answer a browser's CORS preflight, which never has a key. It does not allow cookies."""
    if head.method != b"OPTIONS" or not (method := head.header(b"access-control-request-method")):
        return None
    allowed = method, head.header(b"access-control-request-headers")
    headers = b"Access-Control-Allow-Methods: %b\r\nAccess-Control-Allow-Headers: %b\r\n" % allowed
    return Reply(200, headers + b"Access-Control-Allow-Origin: *\r\nAccess-Control-Max-Age: 600\r\n")
