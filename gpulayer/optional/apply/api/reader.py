"""Read a description into the objects that it wants, and match them with those that exist.

Each entry of a section becomes a `Wanted`, whose *path* is the section and the entry's *label*. For example, the entry
services.web means the job that this *set* of files has created under that path, or else the owner's live service of
that name. That job keeps its owner, and the commits of its weights unless the entry names others. Without such a job,
the entry wants a new one. Nothing is changed here: description.py makes the changes.

A description is the JSON form of the TOML files that `gpulayer apply` reads, and a *table* is an entry as those files
have it. `Whose` is the `owner` or `user` that an entry, or the whole description, names. A user's job also runs under
that user's Unix account. A model's *declaration* is a digest of its table. While the digest is unchanged, the job keeps
the options that planning has chosen for it.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import trio
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.user_jobs import as_changed_by, check_options, for_user, with_model_rights
from gpulayer.api.gateway.model_routes import checked_route
from gpulayer.api.http.access import not_own
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.schedules import timed
from gpulayer.api.jobs.submission import new_job_id
from gpulayer.api.scheduling.explain import resolved
from gpulayer.api.services.update_plans import safeguards_for
from gpulayer.api.weights.weight_sets import pinned_reference
from gpulayer.core.cluster.applied import namesake_of
from gpulayer.core.cluster.commands import SetTeam
from gpulayer.core.cluster.gateway.exposure import check_relayed_port
from gpulayer.core.cluster.jobs.schedules import schedule_named
from gpulayer.core.cluster.services.updates import runs_alike
from gpulayer.core.placement.cluster.gpu_models import with_gpu_models
from gpulayer.model.access.closed_services import needs_key, require_closable
from gpulayer.model.access.owners import OWNER_PATTERN, QUOTA_GPUS_MAX
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.building import with_same_values
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.scheduling.owner_limits import EVERYONE, GPUS, LIFTED, LIMITS
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.state.applied_set import SetMember
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.weights import parse_reference
from gpulayer.model.units import DURATION_MAX, MILLI
from gpulayer.optional.apply.core.description import Wanted
from gpulayer.optional.apply.core.teams import with_whole_teams
from gpulayer.wire.api.description import (
    SECTIONS,
    DescribedDestination,
    DescribedSchedule,
    DescribedService,
    DescribedTeam,
    RouteRequestBody,
    Whose,
    checked_label,
    limits_from_json,
)
from gpulayer.wire.api.fields import Fields, Json, invalid
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.request_structs import from_document

# As the declaration of a quota: it was written in the owner's table of limits.
_IN_LIMITS = "limits"
_NO_MEMBER = SetMember(id="", is_created=False)
_SETTINGS = ("half_life_seconds", "idle_timeout_seconds", "retention_seconds")


@contextmanager
def at_path(path: str) -> Iterator[None]:
    """Put an object's path before the `field` of any error."""
    try:
        yield
    except GpulayerError as error:
        error.field = f"{path}.{error.field}" if error.field else path
        raise


def whose_in(description: Json) -> Whose:
    return from_document(Whose, {key: description[key] for key in Whose.__struct_fields__ if key in description})


def object_count(description: Json) -> int:
    return sum(len(each) for key, each in description.items() if key in SECTIONS and isinstance(each, dict))


def _owner_named_in(whose: Whose) -> str | None:
    if whose.user and whose.owner:
        raise invalid("owner", "cannot be combined with user", "remove it: the user is also the owner")
    return whose.user or whose.owner


class DescriptionReader:
    def __init__(self, request: Request, set_name: str, whose: Whose, *, is_dry_run: bool) -> None:
        """`whose` is what the description names for all its objects."""
        self._request = request
        self._node = node_of(request)
        self._caller = caller_of_request(request)
        self._whose = whose
        self._is_dry_run = is_dry_run
        self.state = self._node.cluster.state
        self.set_name = set_name if self._caller.user is None else f"{self._caller.user}/{set_name}"
        self.set_owner = _owner_named_in(whose) or self._caller.name
        if self._caller.user not in (None, self.set_owner):
            message = f"these files belong to {self.set_owner}, and the role user can apply only its own"
            raise PermissionDenied(message, hint="ask an admin to apply them", field="user" if whose.user else "owner")

    def member_at(self, path: str) -> SetMember:
        return self.state.sets.get(self.set_name, {}).get(path, _NO_MEMBER)

    async def read(self, description: Json) -> list[Wanted]:
        """Raises GpulayerError, whose `field` begins with the object's path."""
        fields = Fields(description, ("policy", *SECTIONS, *Whose.__struct_fields__), "the description")
        found = []
        if fields.given("policy"):
            with at_path("policy"):
                found.append(_policy(fields.mapping("policy"), self._node.cluster.state.policy))
        paths: dict[tuple[str, str], str] = {}
        for section in filter(fields.given, SECTIONS):
            for label, entry in fields.mapping(section).items():
                with at_path(f"{section}.{label:.256}"):
                    wanted = await self._wanted(section, label, entry)
                    is_new = isinstance(wanted.value, JobSpec) and wanted.id not in self.state.jobs
                    same = f"{wanted.owner}/{getattr(wanted.value, 'name', '')}" if is_new else wanted.id
                    if (first := paths.setdefault((section, same), wanted.path)) != wanted.path:
                        raise InvalidRequest(f"{first} has the same name", hint="rename or remove one of them")
                found.append(wanted)
                await trio.lowlevel.checkpoint()
        return self._with_quotas_apart(with_whole_teams(self.state, found))

    def _with_quotas_apart(self, found: list[Wanted]) -> list[Wanted]:
        """Turn each `max_gpus` of `limits.OWNER` into `quotas.OWNER`, so that both are the same object of a set."""
        with_quota = {each.id for each in found if each.kind == "quotas"}
        result = []
        for each in found:
            if each.kind != "limits":
                result.append(each)
                continue
            limits = dict(each.value) if isinstance(each.value, Mapping) else {}
            if GPUS in limits and each.id in with_quota:
                message = f"quotas.{each.id} sets the same limit as max-gpus"
                raise InvalidRequest(message, hint="remove one of them", field=each.path)
            # An exemption is not a quota, and stays with the other limits.
            gpus = None if limits.get(GPUS) == LIFTED else limits.pop(GPUS, None)
            result.append(each._replace(value=limits or None))
            # A table that does not name GPUs leaves the quota alone, unless this table had set it.
            had_gpus = self.member_at(f"quotas.{each.id}").declaration == _IN_LIMITS
            if gpus is not None or (had_gpus and each.id not in with_quota):
                milli = None if gpus is None else round(gpus * MILLI)
                result.append(Wanted("quotas", each.label, each.id, milli, declaration=_IN_LIMITS))
        return result

    async def _wanted(self, section: str, label: str, entry: object) -> Wanted:
        if section != "routes":  # a model's name can have spaces
            checked_label(label)
        if section in ("limits", "quotas") and not OWNER_PATTERN.fullmatch(label):
            raise InvalidRequest(f"{label} cannot be an owner", hint="use the name of a user, such as alice")
        match section:
            case "limits":
                limits = {key: value for key, value in limits_from_json(entry).items() if value is not None}
                return Wanted("limits", label, label, limits or None)
            case "quotas":
                gpus = Fields({"max_gpus": entry}, ("max_gpus",)).number("max_gpus", 0, QUOTA_GPUS_MAX)
                return Wanted("quotas", label, label, round(gpus * MILLI))
            case "teams":
                team = from_document(DescribedTeam, entry)
                command = SetTeam(name=label, members=team.members, nodes=team.nodes)
                return Wanted("teams", label, label, command)
            case "notifications":
                body = from_document(DescribedDestination, entry)
                old = self.state.destinations.get(label)
                owner = body.owner or (self.set_owner if old is None else old.owner)
                return Wanted("notifications", label, label, body.named(label, owner), names_owner=bool(body.owner))
            case "services":
                return await self._service(label, from_document(DescribedService, entry))
            case "schedules":
                return await self._schedule(label, from_document(DescribedSchedule, entry))
        named = Fields({"route": entry}, ("route",)).mapping("route") | {"name": label}
        route = from_document(RouteRequestBody, named).route(self.set_owner, self.state.routes.get(label))
        # Only an admin may learn something about a secret's value. Anyone else's change is refused later.
        return Wanted(
            "routes", label, label, checked_route(self._node, route) if self._caller.role == "admin" else route
        )

    def service_named(self, label: str, name: str, whose: Whose) -> Job | None:
        """Return the live service that a table means. Raises Refused if another job has its name."""
        given = _owner_named_in(whose)
        job = self.state.jobs.get(JobId(self.member_at(f"services.{label}").id))
        if job is None or not job.is_live or job.name != name or given not in (None, job.owner):
            job = namesake_of(self.state, name, given or self.set_owner)
        if job is not None and (job.stopping is not None or job.spec.kind != "service"):
            what = "is still stopping" if job.stopping else "is a batch job"
            hint = f"run gpulayer job wait {job.id} first"
            code = "job_stopping" if job.stopping else "refused"
            raise Refused(f"{job.name} ({job.id}) {what}", hint=hint, code=code)
        return job

    async def _service(self, label: str, body: DescribedService) -> Wanted:
        document = {"name": label, **body.spec, "kind": "service"}
        spec = spec_from_json(document)
        whose = Whose(body.owner, body.user)
        if spec.dependencies:
            raise invalid("after", "concerns one run, so it cannot be part of a description", "remove it")
        job = self.service_named(label, spec.name, whose)
        owner, spec = await self._owned(whose, spec, None if job is None else (job.owner, job.spec))
        spec = with_model_rights(spec, self._caller, owner, None if job is None else job.spec)
        if job is None or spec.expose_port != job.spec.expose_port:
            check_relayed_port(spec.expose_port, self._node.service_ports)
        return Wanted(
            "services",
            label,
            new_job_id() if job is None else job.id,
            replace(spec, replicas=1) if job is not None and spec.is_autoscaled else spec,
            owner,
            body.declaration,
            is_paused=body.paused,
            names_owner=_owner_named_in(whose) is not None,
            plan_request=body.plan_request,
            min_healthy_seconds=body.min_healthy_seconds,
            safeguards=None if job is None else safeguards_for(self._node, job, spec, body.min_healthy_seconds),
        )

    async def _schedule(self, label: str, body: DescribedSchedule) -> Wanted:
        spec = spec_from_json({"name": label, **body.spec})
        whose = Whose(body.owner, body.user)
        old = self.state.schedules.get(self.member_at(f"schedules.{label}").id)
        given = _owner_named_in(whose)
        if old is None or old.name != spec.name or given not in (None, old.owner):
            old = schedule_named(self.state, spec.name, given or self.set_owner)
        owner, spec = await self._owned(whose, spec, None if old is None else (old.owner, old.spec))
        # The file may also create the models in `uses`, so only the runs look for them.
        if old is not None and spec.uses and spec == replace(old.spec, may_use_unshared=False):
            spec = old.spec
        else:
            spec = with_model_rights(spec, self._caller, owner, None if old is None else old.spec)
        made = timed(body, spec, owner)
        return Wanted(
            "schedules",
            label,
            made.key,
            replace(made, next_utc=0.0),
            owner,
            next_utc=made.next_utc,
            is_paused=body.paused,
            names_owner=given is not None,
        )

    def owner_of(self, name: str, whose: Whose, old: tuple[str, JobSpec] | None) -> tuple[str, str | None]:
        """Return a job's owner and account, if the caller may apply it. `old` is the one that exists.

        Neither can change, so the set's owner counts only for a new job.
        """
        caller = self._caller
        given = _owner_named_in(whose)
        if old is None:
            owner = given or self.set_owner
            user = (whose if given else self._whose).user or caller.user
            if owner != caller.name and caller.role != "admin":
                raise PermissionDenied(f"only an admin can create a job for {owner}", hint="remove owner and user")
            return owner, user
        owner = old[0]
        user = old[1].requirements.user
        if caller.user not in (None, user):
            raise not_own(caller, name, owner)
        if given is not None and (given, whose.user) != (owner, user):
            problem = f"{name} exists with {'user' if user else 'owner'} = {owner or 'nobody'}, which cannot change"
            hint = "remove it first, or choose another name"
            raise Refused(problem, hint=hint, field="user" if whose.user else "owner")
        return owner, user

    async def _owned(self, whose: Whose, spec: JobSpec, old: tuple[str, JobSpec] | None) -> tuple[str, JobSpec]:
        """Return the owner, and the specification with its account and pinned weights."""
        owner, user = self.owner_of(spec.name, whose, old)
        before = None if old is None else old[1]
        if before is None:
            spec = for_user(spec, Requirements(user=user, avoids_root=self._caller.avoids_root and user is None))
        else:
            spec = for_user(spec, before.requirements)
            spec = with_same_values(spec, before)
        spec = with_gpu_models(self.state, spec, before)
        check_options(self._request, spec, before)
        if before is None or (spec.node, spec.on_nodes, spec.nodes) != (before.node, before.on_nodes, before.nodes):
            resolved(self.state, spec, owner)
        elif not runs_alike(before, spec) or not needs_key(before):
            require_closable(self.state, spec)
        if before is not None and before.git is not None and spec.bundle == before.bundle:
            spec = replace(spec, git=before.git)
        if (needs := spec.requirements).weights:
            had = () if before is None else before.requirements.weights
            weights = [await self._pinned(each, had, owner, is_user=user is not None) for each in needs.weights]
            spec = replace(spec, requirements=replace(needs, weights=tuple(weights)))
        return owner, spec if before is None else as_changed_by(self._caller, spec, before)

    async def _pinned(self, text: str, had: tuple[str, ...], owner: str, *, is_user: bool) -> str:
        """A reference without a revision keeps the one that it has, as an image keeps its digest."""
        wanted = parse_reference(text)
        for each in had:
            known = parse_reference(each)
            if wanted in (known, known._replace(revision="")):
                return each
        if self._is_dry_run and wanted.scheme == "upload":
            return text
        return await pinned_reference(self._node, text, owner, is_user=is_user, avoids_root=self._caller.avoids_root)


def _policy(entry: Json, current: ClusterPolicy) -> Wanted:
    fields = Fields(entry, (*_SETTINGS, *LIMITS, "limit_memory"), "policy")
    given = limits_from_json({key: value for key, value in entry.items() if key in LIMITS})
    limits = {key: value for key, value in given.items() if value is not None and value != LIFTED}
    settings = {key: float(fields.number(key, 0, DURATION_MAX)) for key in _SETTINGS if fields.given(key)}
    # A file from before these two settings must not turn them off.
    settings.setdefault("retention_seconds", current.retention_seconds)
    limits_memory = fields.flag("limit_memory") if fields.given("limit_memory") else current.limits_memory
    policy = ClusterPolicy(
        **settings,
        limits={EVERYONE: limits} if limits else {},
        is_gateway_only=current.is_gateway_only,
        closes_exposed=current.closes_exposed,
        limits_memory=limits_memory,
    )
    has_switch_on = current.is_gateway_only or current.closes_exposed or current.limits_memory
    is_empty = policy == ClusterPolicy() and not (has_switch_on or current.retention_seconds)
    return Wanted("policy", "", "", None if is_empty else policy)
