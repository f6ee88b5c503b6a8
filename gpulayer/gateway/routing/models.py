"""Find where a model's name leads with the keys of one request: to a service, or along a route. No I/O."""

from collections.abc import Sequence
from contextlib import suppress
from random import random
from urllib.parse import parse_qs

from msgspec.structs import replace

from gpulayer.core.gateway import url_calls
from gpulayer.core.gateway.form import is_form, names_one_model
from gpulayer.core.gateway.key_access import covers, names_for_job
from gpulayer.core.gateway.request_body import Body
from gpulayer.gateway.context import Context
from gpulayer.gateway.http.messages import RequestHead
from gpulayer.gateway.http.replies import Refusal, shown
from gpulayer.gateway.outside.url_service import UrlService
from gpulayer.gateway.replicas.service import Service
from gpulayer.gateway.routing.destination import ActiveRoute, Destination
from gpulayer.gateway.routing.keys import Grant, check_all_models, check_model
from gpulayer.gateway.routing.model_list import Listing
from gpulayer.gateway.routing.stored_responses import not_found, stored_response
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService
from gpulayer.model.serving.model_route import Leaf, Resolver, Served, in_order
from gpulayer.wire.gateway import Routes, UrlKey

_NO_KEY = UrlKey(problem="this node's daemon has not provided it")


class Models:
    def __init__(self, context: Context) -> None:
        self.routes: dict[str, ActiveRoute] = {}
        self.urls: dict[JobId, UrlService] = {}
        """Also those that no route has any longer, until their last call has ended."""
        self.has_public = False
        self._context = context
        self._by_job: dict[JobId, Service] = {}
        self._by_model: dict[str, Service] = {}

    def update(self, served: Sequence[Service], given: Routes) -> None:
        self._by_model = {model: each for each in served for _, models in each.spec.past_models for model in models}
        self._by_model |= {model: service for service in served for model in service.spec.models}
        self.has_public = any(service.spec.is_public for service in self._by_model.values())
        self._by_job = {service.spec.job: service for service in served} | self._update_urls(given)
        specs = [each.spec for each in served]
        resolver = Resolver(
            given.model_routes, (Served(each.job, each.name, each.owner, each.models) for each in specs)
        )
        before = self.routes
        self.routes = {}
        for name, route in resolver.routes.items():
            active = self.routes[name] = before.pop(name, ActiveRoute(name=name))
            active.leaves, active.is_shared = resolver.all_leaves(name), route.is_shared
        for removed in before.values():
            removed.is_shared = False

    def _update_urls(self, given: Routes) -> dict[JobId, Service]:
        targets = {target.id: target for route in given.model_routes for target in route.urls}
        for id, service in self.urls.items():
            service.set_listed(id in targets)
        self.urls = {id: service for id, service in self.urls.items() if id in targets or service.calls}
        for id, target in targets.items():
            if id not in self.urls:
                self.urls[id] = UrlService(self._context, target)
            self.urls[id].target = target  # `uses_proxy` is not a part of the id
            self.urls[id].key = given.url_keys.get(id, _NO_KEY) if target.secret else UrlKey()
        return {id: self.urls[id] for id in targets}

    # --- requests ---

    def by_name(self, model: str | None, head: RequestHead, grant: Grant, body: Body | None = None) -> Destination:
        """Route a /v1/ request. `body` is given if it is whole and has named the model. Raises Refusal."""
        if model is None:
            hint = "send a JSON object or a form with a model field, or use /s/NAME/v1/ for one service"
            raise Refusal(400, "model_required", "the request names no model, or its body is not valid JSON", hint)
        if grant.job_key is not None and (used := self.of_job(grant).get(model)) is not None:
            own, known_as = used
            if not grant.allows(own.spec):
                raise grant.refusal(own.spec)
            return Destination(own, head.target, model=known_as)
        service = self._by_model.get(model)
        if service is not None and model not in self.routes:
            key = grant.key_for(service.spec)
            if not (grant.allows(service.spec) if service.spec.is_public else key):
                raise grant.refusal(service.spec)
            check_model(key, model)
            return Destination(service, head.target, b"", None, model)
        leaves = self._leaves(model, grant)
        route = self.routes[model]
        if any(each.url for each in leaves) and (problem := _why_it_cannot_leave(head, body)):
            leaves = [each for each in leaves if each.url is None]
            if not leaves:
                raise Refusal(400, "not_for_url", f"the route {shown(model)} leads to a URL, {problem}")
        if any(self._by_job[each.job].has_replica for each in leaves):
            ordered = in_order(leaves, random())
        else:
            # If the draw started a canary, it would answer for the main target, which might then never find room.
            ordered = sorted(leaves, key=lambda each: -each.share)
        main = max(leaves, key=lambda each: each.share)
        first, *others = (
            Destination(self._by_job[each.job], head.target, model=each.model, route=route, is_main=each is main)
            for each in ordered
        )
        return replace(first, others=tuple(others))

    def of_job(self, grant: Grant) -> dict[str, tuple[Service, str]]:
        """Return the service and the model for each name that a job's key has. They come before any route."""
        found: dict[str, tuple[Service, str]] = {}
        for used in grant.job_key.used_models if grant.job_key is not None else ():
            if used.is_route or (service := self._by_job.get(used.job)) is None:
                continue
            for name, model in names_for_job(used, service.spec).items():
                if name == used.name or name not in found:
                    found[name] = service, model
        return found

    def is_served(self, model: str) -> bool:
        return bool(self.routes[model].leaves) if model in self.routes else model in self._by_model

    def by_query(self, head: RequestHead, grant: Grant) -> Destination:
        """Route a /v1/ request in whose body the gateway found no model, though an engine might. Raises Refusal."""
        first = self.by_name(model_in_query(head.target), head, grant)
        for spec in (each.access for each in (first, *first.others)):
            if len(spec.models) > 1:
                check_all_models(grant.key_for(spec), spec, "name the model in the body, as JSON in UTF-8")
        return first

    def by_response_id(self, id: bytes, target: bytes, grant: Grant) -> Destination:
        """Route a request about a stored response, if one of its keys may still use that service. Raises Refusal."""
        service = self._by_job.get(stored_response(id, grant).job)
        if service is None or service.is_url:
            raise not_found()
        spec = service.spec
        if any(_may_ask(grant, spec, name) for name in spec.models if name not in self.routes):
            return Destination(service, target)
        for name, route in self.routes.items():
            if any(leaf.job == spec.job for leaf in route.leaves) and _may_ask(grant, route.opened(spec), name):
                return Destination(service, target, route=route)
        if spec.models and _may_ask(grant, spec, None):  # routes may hide all of its models
            return Destination(service, target)
        raise not_found()

    def listing(self, grant: Grant) -> Listing:
        models = {}
        if grant.job_key is None:
            names = [*self._by_model, *self.routes]
        else:
            names = [*self.of_job(grant), *(used.name for used in grant.job_key.used_models if used.is_route)]
        for name in names:
            with suppress(Refusal):
                models[name] = self._targets(name, grant)
        return Listing(models)

    def listing_of(self, name: str, grant: Grant) -> Listing:
        return Listing({name: self._targets(name, grant)}, is_single=True)

    def _targets(self, model: str, grant: Grant) -> list[tuple[Service, str]]:
        if (used := self.of_job(grant).get(model)) is not None and grant.allows(used[0].spec):
            return [used]
        return [(self._by_job[leaf.job], leaf.model) for leaf in self._leaves(model, grant)]

    def _leaves(self, model: str, grant: Grant) -> list[Leaf]:
        """Return where a model name may lead with one of the request's keys. Raises Refusal."""
        if (route := self.routes.get(model)) is None:
            if model not in self._by_model:
                raise Refusal(404, "model_not_found", f"the model {shown(model)} is not served", "see /v1/models")
            route = ActiveRoute((Leaf(self._by_model[model].spec.job, model, 1.0),))
        if not route.leaves:
            text = f"none of the targets of the route {shown(model)} is served any longer"
            raise Refusal(404, "model_not_found", text, "see gpulayer route list")
        specs = [route.opened(self._by_job[leaf.job].spec) for leaf in route.leaves]
        first = next((spec for spec in specs if grant.allows(spec)), None)
        if first is None:
            raise grant.refusal(specs[0]) if route.leaves[0].url is None else _closed_url(model, grant)
        check_model(key := grant.key_for(first), model)
        pairs = zip(route.leaves, specs, strict=True)
        return [leaf for leaf, spec in pairs if spec.is_public or (key is not None and covers(key, spec))]


def model_in_query(target: bytes) -> str | None:
    """Return the `model` parameter, with which a WebSocket or a GET names its model."""
    return next(iter(parse_qs(target.partition(b"?")[2].decode("latin-1")).get("model", ())), None)


def _may_ask(grant: Grant, spec: ExposedService, name: str | None) -> bool:
    """Return whether a request may ask a service for a name; with None, for any name."""
    allowed = () if (key := grant.key_for(spec)) is None else key.rules.limits.models
    return grant.allows(spec) and (not allowed or name in allowed)


def _closed_url(model: str, grant: Grant) -> Refusal:
    if not grant.keys:
        return grant.refusal()
    hint = "use a key without --job; an admin opens the route to users' keys with gpulayer route set --shared"
    return Refusal(403, "permission_denied", f"this key is not valid for the route {shown(model)}", hint)


def _why_it_cannot_leave(head: RequestHead, body: Body | None) -> str:
    """The gateway must be sure of the operation and of the model for which it uses a server's key."""
    if url_calls.operation_of(head.method, head.target) is None:
        return "which takes only a POST for inference, such as to /v1/chat/completions"
    if body is None:
        return "which needs the model in the request's body"
    if body.fields.model is None and not names_one_model(head.header(b"content-type"), body.data):
        return "and this form has a second model, or a part with an unusual head"
    if body.fields.model is not None and url_calls.selects_another_model(body.field_names()):
        return "and this request has a second field that could select a model"
    if body.fields.model is not None and is_form(head.header(b"content-type")):
        return "and this request has a JSON body, but the Content-Type of a form"
    if url_calls.has_looped(head.header(b"via")):
        return f"and this request has passed {url_calls.HOPS_MAX} gateways already: the URL may lead back to this one"
    return ""
