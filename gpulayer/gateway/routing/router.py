"""Decide what becomes of a request: which service gets it, or which response the gateway gives itself."""

import re
import secrets
import time
from urllib.parse import parse_qs, unquote

from gpulayer.core.gateway.balancer import Balancer
from gpulayer.core.gateway.engine_paths import normal_path
from gpulayer.core.gateway.key_access import covers
from gpulayer.core.gateway.url_calls import OPERATIONS
from gpulayer.core.gateway.web_origins import claim, origin_owner, with_key_id
from gpulayer.gateway.context import Context
from gpulayer.gateway.http.browsers import Browsers, wants_page
from gpulayer.gateway.http.messages import RequestHead
from gpulayer.gateway.http.pages import other_owner_page
from gpulayer.gateway.http.replies import SIGN_IN_PATH, Refusal, Reply, json_reply, shown
from gpulayer.gateway.replicas.service import Service
from gpulayer.gateway.routing.destination import Destination
from gpulayer.gateway.routing.inference import ENGINE_PATHS
from gpulayer.gateway.routing.keys import (
    COOKIE,
    COOKIE_SECONDS,
    Grant,
    Keys,
    check_all_models,
    cookie_header,
    is_same_origin,
)
from gpulayer.gateway.routing.metering import Metering
from gpulayer.gateway.routing.model_list import ContextLengths, Listing
from gpulayer.gateway.routing.models import Models, model_in_query
from gpulayer.gateway.routing.ollama_paths import OLLAMA_PATHS, NotOllama
from gpulayer.gateway.routing.stored_responses import id_in
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService, GatewayKey
from gpulayer.wire.gateway import Routes, UsedPort

_SERVICE_PATH = re.compile(rb"/s/([^/?.]*)(?:\.(\d{1,6}))?(?=[/?]|\Z)")
_OWN_PATHS = (b"/s/", b"/v1/", b"/healthz", b"/readyz")
_READ_BELOW_V1 = re.compile(rb"/(?:models|key|realtime)/?|/models/.+")
# A path on this host. A browser takes //host and /\host for another host.
_LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]{0,4096}")
# Keeps a sign-in's response within the 4 KiB that nginx allows a head by default.
ENDED_CLAIMS_DELETED_MAX = 8


class Router:
    def __init__(self, context: Context, domain: str, public_url: str) -> None:
        self.services: dict[JobId, Service] = {}
        self.keys = Keys()
        self.browsers = Browsers(domain, public_url)
        self.metering = Metering(secrets.token_hex(8))
        self.lengths = ContextLengths(context.loop)
        self.models = Models(context)
        self._key_list: tuple[GatewayKey, ...] = ()
        self._context = context
        self._suffix = b"." + domain.encode() if domain else b""
        self._by_name: dict[bytes, Service] = {}

    def note_used_keys(self) -> None:
        ids = (key.id for key in self.keys.take_used() if not key.used_models)  # no list shows a job's key
        self.metering.limiter.key_uses.note(ids, self._context.loop.now, time.time())

    def update(self, routes: Routes) -> None:
        if routes.keys != self._key_list:
            self.note_used_keys()
            self._key_list, self.keys = routes.keys, Keys(routes.keys)
            self.metering.limiter.set_keys(routes.keys, self._context.loop.now)
        self.keys.sign_in_url = routes.sign_in_url
        before = self.services
        self.services = {}
        for route in routes.routes:
            service = before.pop(route.service.job, None)
            if service is None:
                service = Service(self._context, route)
            elif service.route != route:
                service.update(route)
            self.services[route.service.job] = service
        served = [service for service in self.services.values() if service.spec.is_http]
        self._by_name = {service.spec.name.encode(): service for service in served}
        self.browsers.update([service.spec for service in served], routes.sign_in_url)
        self.models.update(served, routes)
        self.lengths.keep_only(self.services)
        for service in before.values():
            service.remove()  # last, because its waiting requests may follow their model's name to another service

    @property
    def has_replica(self) -> bool:
        return any(service.has_replica for service in (*self.services.values(), *self.models.urls.values()))

    def balancer_of(self, job: JobId) -> Balancer | None:
        service = self.services.get(job)
        return None if service is None else service.balancer

    def route(self, head: RequestHead, grant: Grant) -> Destination | Reply | Listing | None:
        """Route a request by its head. Return None if that needs its body. Raises Refusal."""
        target = head.target
        if grant.open_job is not None:
            if (service := self.services.get(grant.open_job)) is None or service.spec.tcp_port is None:
                raise Refusal(
                    404, "not_found", "no service is exposed at this port any longer", "see gpulayer job list"
                )
            return self._admit(head, grant, Destination(service, target))
        if target == SIGN_IN_PATH and head.method == b"POST":
            return None
        if target.startswith(b"/v1/") and not self._suffix:
            return self._openai(head, grant)
        path, _, query = target.partition(b"?")
        if path == b"/.gpulayer/home":
            return self.browsers.to_web_ui()
        if path == SIGN_IN_PATH:
            after = parse_qs(query.decode("latin-1")).get("next", [""])[0]
            return self.browsers.sign_in_page(grant, self._signing_in_to(head, after), after.encode())
        destination = self._named(head, target)
        if destination is not None:
            return self._admit(head, grant, destination)
        if target.startswith(b"/v1/") or (path in ENGINE_PATHS and head.method in (b"POST", b"OPTIONS")):
            return self._openai(head, grant)
        if _lacks_v1(head.method, path):
            head.target = b"/v1" + target
            return self._openai(head, grant)
        if path in (b"/healthz", b"/readyz"):
            if self._context.is_leaderless and not self._context.has_daemon:
                raise Refusal(503, "not_ready", "this node's daemon is down", "use another node")
            if self._context.is_leaderless and not self.has_replica:
                raise Refusal(503, "not_ready", "this gateway knows no replica and no leader", "use another node")
            return json_reply({"ready": True})
        if path in OLLAMA_PATHS:
            raise NotOllama(path)
        raise Refusal(404, "not_found", f"nothing is served at {shown(path)}", "use /s/NAME/ or /v1/")

    def route_for_job(self, head: RequestHead, grant: Grant, used: UsedPort) -> Destination | Reply:
        """Route a request at a job's port for a service in its `--uses`. Raises Refusal."""
        grant.former_key = used.key
        if (service := self.services.get(used.service)) is None:
            text = f"{used.name} is not running, or is closed to this job"
            raise Refusal(503, "service_stopped", text, "gpulayer job status shows the cause for this job")
        return self._admit(head, grant, _without_prefix(service, head.target))

    def sign_in(self, head: RequestHead, sent: Grant, body: bytes, *, is_secure: bool) -> Reply:
        """Store the key from the sign-in form in a cookie. `sent` is from the request's head. Raises Refusal."""
        form = parse_qs(body.decode("ascii", "replace"))
        key = form.get("key", [""])[0].strip().encode()
        target = form.get("next", [""])[0]
        if not is_same_origin(head):
            hint = "a proxy in front of the gateway must pass on the Host header, including its port"
            raise Refusal(400, "invalid_request", "the form's Origin header does not match its Host header", hint)
        destination = self._signing_in_to(head, target)
        spec = destination.service.spec
        path = destination.prefix or b"/"
        headers = b"Location: %b\r\n" % target.encode()
        if self.browsers.is_taken(sent, destination):
            return other_owner_page(spec)
        key_id = ""
        seconds = None if "is_link" in form else COOKIE_SECONDS  # the web UI's login may end with the browser
        # A shared computer would otherwise collect a cookie for each of its users.
        for ended in sent.ended_claims[:ENDED_CLAIMS_DELETED_MAX]:
            headers += cookie_header(ended.partition(b"=")[0] + b"=", b"/", is_secure=is_secure, seconds=0)
        if key or not spec.is_public:
            grant = Grant()
            if not self.keys.check(key, grant) or not covers(grant.keys[0], spec):
                return self.browsers.wrong_key_page(destination, target.encode())
            headers += cookie_header(b"%b=%b" % (COOKIE, key), path, is_secure=is_secure, seconds=seconds)
            key_id = grant.keys[0].id
        if destination.prefix:
            cookie = with_key_id(claim(destination.prefix, origin_owner(spec), key), key_id)
            headers += cookie_header(cookie, b"/", is_secure=is_secure, seconds=seconds)
        return Reply(303, headers)

    def _signing_in_to(self, head: RequestHead, target: str) -> Destination:
        destination = self._named(head, target.encode()) if _LOCAL_PATH.fullmatch(target) else None
        if destination is None:
            raise Refusal(400, "invalid_request", "this is not the gateway's sign-in form", "open the service's URL")
        return destination

    def _named(self, head: RequestHead, target: bytes) -> Destination | None:
        """Return the service that the host name or the path names, if either does."""
        if self._suffix:
            host = head.fields.get(b"host", b"").partition(b":")[0].rstrip(b".").lower()
            if host.endswith(self._suffix):
                name = host.removesuffix(self._suffix)
                # The nodes' own names may be in the same domain.
                if name in self._by_name or not _is_own_path(head.method, target):
                    return _without_prefix(self._service(name), target)
        found = _SERVICE_PATH.match(target)
        if found is None:
            return None
        service = self._service(found[1])
        prefix = found[0]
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
        spec = destination.service.spec
        prefix = destination.prefix
        if prefix and head.target[len(prefix) : len(prefix) + 1] != b"/":
            return Reply(308, b"Location: %b/%b\r\n" % (prefix, head.target[len(prefix) :]))
        if prefix and not grant.is_explicit and (reply := self.browsers.redirect(head, destination)) is not None:
            return reply
        if self.browsers.separates_owners:
            self.browsers.separate(head, grant, destination)
            if spec.is_public and (reply := self.browsers.offer_choice(head, grant, destination)) is not None:
                return reply
        if grant.allows(spec):
            check_all_models(grant.key_for(spec), spec, "send the request to /v1/ with its model")
            if spec.is_notebook and (reply := self.browsers.waiting_page(head, destination)) is not None:
                return reply
            is_down = spec.is_idle or (spec.failed_start and not destination.service.pools)
            return _idle_check(spec) if is_down and destination.is_check(head.method) else destination
        if (reply := _preflight(head)) is not None:
            return reply
        if wants_page(head):
            return self.browsers.sign_in_page(grant, destination, head.target)
        raise grant.refusal(spec)

    def _openai(self, head: RequestHead, grant: Grant) -> Destination | Reply | Listing | None:
        if head.method == b"OPTIONS" and (reply := _preflight(head)) is not None:
            return reply
        if not grant.keys and not self.models.has_public:
            raise grant.refusal()
        if head.target.startswith(b"/v1/v1/"):  # Anthropic's clients add /v1 to a base URL that may have it already
            head.target = head.target[3:]
        if head.target.startswith(b"/v1/responses/") and (id := id_in(normal_path(head.target))) is not None:
            return self.models.by_response_id(id, head.target, grant)
        if head.length:
            return None
        path = head.target.decode("latin-1").partition("?")[0]
        if head.method in (b"GET", b"HEAD") and path.rstrip("/") == "/v1/key":
            if not grant.keys:
                raise grant.refusal()
            return json_reply(self.metering.allowance(grant.keys[0], self._context.loop.now))
        if head.method in (b"GET", b"HEAD") and path.rstrip("/") == "/v1/models":
            return self.models.listing(grant)
        if head.method in (b"GET", b"HEAD") and path.startswith("/v1/models/"):
            name = unquote(path.removeprefix("/v1/models/"))
            return self.models.listing_of(name, grant)
        return self.models.by_name(model_in_query(head.target), head, grant)


def _without_prefix(service: Service, target: bytes) -> Destination:
    """The client's address has no /s/NAME/, but a service with --keep-prefix expects it."""
    prefix = b"/s/%b/" % service.spec.name.encode()
    lacks_prefix = service.spec.keeps_prefix and not target.startswith(prefix)
    return Destination(service, prefix + target[1:] if lacks_prefix else target)


def _lacks_v1(method: bytes, path: bytes) -> bool:
    """Return whether a path is what a client sends whose base URL lacks its /v1."""
    is_operation = method in (b"POST", b"OPTIONS") and path in OPERATIONS
    is_read = method in (b"GET", b"HEAD", b"OPTIONS") and _READ_BELOW_V1.fullmatch(path) is not None
    return is_operation or is_read or path.startswith(b"/responses/")


def _is_own_path(method: bytes, target: bytes) -> bool:
    path = target.partition(b"?")[0]
    return path.startswith(_OWN_PATHS) or path in ENGINE_PATHS or _lacks_v1(method, path)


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
