"""Decide which revision has a service's earlier weights, and what a rollback keeps of the current revision. Pure.

A rollback never lets in a caller whom the current revision shuts out. For example, revision 1 is `--public`, and
revision 2 is `--private`. The rollback runs the command of revision 1, and the service stays private.

An update lets in no further caller until it has succeeded, because the earlier revision still answers. If revision 2
adds `--public`, the gateways go on asking for a key during its rollout. That is the *access in force*. Removing
`--expose` is wider access too, because it opens the replicas' own ports.
"""

import shlex
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.gateway.exposure import exposure_conflict
from gpulayer.model import history
from gpulayer.model.access.closed_services import needs_key
from gpulayer.model.access.port_switches import is_closed_by_switch
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.options import Setting
from gpulayer.model.jobs.services.access_options import ACCESS_OPTIONS
from gpulayer.model.jobs.services.earlier_specs import SCALING_OPTIONS
from gpulayer.model.serving.engine_keys import admits_more_keys, has_engine_key, may_run_engine, with_only_keys
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of
from gpulayer.model.state.stored_job import PastRevision

_AUDIENCES = ("public", "shared", "private")
_NEED_EXPOSURE = ("hold_timeout_seconds", "max_wait_seconds")
_CODE = "*.py"
# It has no format of its own, and came with this one.
_KEEPS_PORTS_CLOSED_LEVEL = level_of("Safeguards.canary_replicas")


def weights_of(spec: JobSpec) -> list[str]:
    """Return a revision's weights. An engine's environment and a model's code are stored alike, but do not count."""
    found = []
    for reference in spec.requirements.weights:
        # `parse_reference` may raise, and `apply` must not.
        name, _, selection = reference.partition("#")
        if not name.startswith("env://") and selection != _CODE:
            patterns = ",".join(pattern for pattern in selection.split(",") if pattern != _CODE)
            found.append(f"{name}#{patterns}" if patterns else name)
    return found


def with_other_weights(job: Job, revision: int) -> PastRevision | None:
    """Return the last revision before this one that has worked with other weights."""
    weights = weights_of(job.spec_of(revision))
    for past in reversed(job.past):
        has_worked = past.was_complete and past.failed is None
        if past.number < revision and has_worked and weights_of(past.spec) not in ([], weights):
            return past
    return None


def with_access_and_scaling(current: JobSpec, earlier: JobSpec) -> JobSpec:
    """Return the specification for `job rollback --weights`. Raises InvalidRequest if the two parts conflict."""
    kept = _values(current, (*ACCESS_OPTIONS, *SCALING_OPTIONS, "backlog_source"))
    if current.models and earlier.models:
        kept["models"] = earlier.models  # the names that the earlier engine answers to
    return _with_access(earlier, kept)


def with_access_in_force(state: ClusterState, job: Job) -> Job:
    """Return the job as the gateways must offer it now."""
    if job.rollout is None and not job.revisions.canary:
        return job
    running = [each for replica in job.replicas for each in replica.instances if each.withdrawn is None]
    current = [each for each in running if each.revision == job.revision]
    restarts_nothing = bool(running) and current == running and all(each.was_adopted for each in current)
    # Its update has rested while it was at zero, and the request that has woken it may be from the new audience.
    may_be_waking = job.spec.min_replicas == 0 and current == running and not job.revisions.canary
    return job if restarts_nothing or may_be_waking else replace(job, spec=before_success(state, job, job.spec))


def keeps_port_closed(state: ClusterState, job: Job) -> bool:
    """Return whether only the job's unfinished update keeps its replicas' own ports closed."""
    return job.spec.port and not needs_key(job.spec) and needs_key(with_access_in_force(state, job).spec)


def before_success(state: ClusterState, job: Job, spec: JobSpec) -> JobSpec:
    """Return `spec` without the access that the job's unfinished update adds."""
    rollout = job.revisions.open_rollout
    if rollout is None or rollout.back_to is None or not history.delays_wider_access(state):
        return spec
    proven = job.spec_of(rollout.back_to)
    narrowed = _without_further_callers(state, job, spec, proven)
    if _has_url(narrowed) or narrowed.private or state.feature_level < _KEEPS_PORTS_CLOSED_LEVEL:
        return narrowed
    # An unfinished update that this one has replaced may have narrowed the access, or closed the port.
    since = [past.spec for past in job.past if past.number >= rollout.back_to]
    keyed = next((each for each in reversed(since) if needs_key(each)), proven)
    closed = _without_further_callers(state, job, keyed, proven)
    if not needs_key(closed):
        return narrowed
    access = _values(closed, ACCESS_OPTIONS) | {"expose_port": closed.expose_port and narrowed.expose_port}
    # The old replicas still have a port, even if the new revision has none.
    kept = _with_access(spec if spec.port else replace(closed, replicas=spec.replicas), access)
    if exposure_conflict(state, job.id, kept) is None:
        return kept
    # Another service has taken its names while it was at zero.
    return _with_access(kept, {name: OPTIONS[name].default for name in ACCESS_OPTIONS} | {"private": True})


def _without_further_callers(state: ClusterState, job: Job, spec: JobSpec, proven: JobSpec) -> JobSpec:
    """Return `spec` without the callers that a gateway would let in for it, but not for `proven`."""
    if not spec.is_exposed:
        return replace(spec, private=True) if spec.port and proven.is_only_for_jobs else spec
    access = _common_access(spec, proven)
    if _has_url(spec) and _has_url(proven):
        access |= _values(spec, ("expose", "models"))  # other names for the same audience
    has_other_port = access["expose_port"] not in (None, proven.expose_port)
    # A service at zero does not keep its earlier port from others.
    if has_other_port and exposure_conflict(state, job.id, proven) is None:
        access["expose_port"] = proven.expose_port
    narrowed = _with_access(spec, access)
    if narrowed.is_exposed:
        return narrowed
    # One way in replaces another. If that needed no key, nobody new is let in. Otherwise it stays for now.
    needed_no_key = proven.public or proven.expose_port is not None
    return spec if needed_no_key else _with_access(spec, _values(proven, ACCESS_OPTIONS))


def without_wider_access(state: ClusterState, job: Job, earlier: JobSpec) -> JobSpec:
    """Return `earlier`, with the job's access wherever that is narrower. What an unfinished update adds is ignored."""
    if not earlier.port:
        return earlier
    current = before_success(state, job, job.spec)
    job = replace(job, spec=current)
    access = _common_access(current, earlier)
    restored = _with_access(earlier, access)
    # For example, only a model's own port is filtered, so without `--model` anyone could connect to the replicas.
    opens_port = is_closed_by_switch(state, job) and not is_closed_by_switch(state, replace(job, spec=restored))
    has_nothing_in_common = earlier.is_exposed and not restored.is_exposed
    if opens_port or has_nothing_in_common:
        access = _values(current, ACCESS_OPTIONS)
    has_engine = (
        not history.tells_engines_from_other_commands(state) or may_run_engine(current) or may_run_engine(earlier)
    )
    if has_engine and admits_more_keys(earlier, current):
        # The engine would ask for no key, or accept a key that has been replaced, so the gateway must ask.
        access |= {"public": False, "expose_port": None}
    return _with_access(earlier, access)


def restored_spec(state: ClusterState, job: Job, earlier: JobSpec) -> JobSpec:
    """Return what a requested rollback commits. Unlike an automatic one, it may undo an update that has succeeded."""
    restored = without_wider_access(state, job, earlier)
    if not restored.port:
        return restored
    current = before_success(state, job, job.spec)
    if needs_key(current) and not needs_key(restored):  # that would open the replicas' own ports
        restored = _with_access(restored, _values(current, ACCESS_OPTIONS))
    proven = job.spec if job.rollout is None or job.rollout.back_to is None else job.spec_of(job.rollout.back_to)
    restored_keys = with_only_keys(restored)
    if not admits_more_keys(restored_keys, with_only_keys(proven)):
        return restored
    # A service without a URL has only its own key. If it has none left, it gets a URL, which closes its port.
    expose = restored.expose or not (restored.models or restored.private or has_engine_key(restored_keys))
    closed = {"expose": expose, "public": False, "expose_port": None}
    return _with_access(restored, _values(restored, ACCESS_OPTIONS) | closed)


def with_narrower_audience(spec: JobSpec, other: JobSpec) -> JobSpec:
    """Return `spec`, closed to everybody whom `other` does not let in at the same URL or port."""
    if not (_has_url(spec) and _has_url(other)):
        return spec
    access = _common_access(spec, other) | _values(spec, ("expose", "models"))
    return _with_access(spec, access)


def _common_access(current: JobSpec, earlier: JobSpec) -> dict[str, object]:
    """Return the options of access that let in only those whom both revisions let in."""
    access = {name: OPTIONS[name].default for name in ACCESS_OPTIONS}
    if earlier.expose_port is not None:
        access["expose_port"] = current.expose_port
    if _has_url(current) and _has_url(earlier):
        models = earlier.models if current.models else ()
        access |= {"expose": earlier.expose or not models, "models": models}
        access |= _values(min(earlier, current, key=_width_of_audience), _AUDIENCES)
    access["private"] = access["private"] or current.is_only_for_jobs or earlier.is_only_for_jobs
    return access


def _has_url(spec: JobSpec) -> bool:
    return spec.expose or bool(spec.models)


def _width_of_audience(spec: JobSpec) -> tuple[bool, bool, bool]:
    return spec.public, spec.shared, not spec.private


def _values(spec: JobSpec, names: Iterable[str]) -> dict[str, object]:
    return {name: getattr(spec, name) for name in names}


def _with_access(spec: JobSpec, values: dict[str, object]) -> JobSpec:
    """Set every option of access, and reset the options that need an exposure which the service then lacks."""
    has_url = values["expose"] or values["models"]
    unusable: list[str] = [] if has_url else ["keep_prefix"]
    if not has_url and values["expose_port"] is None and not values["private"]:
        unusable += _NEED_EXPOSURE if spec.backlog else (*_NEED_EXPOSURE, *SCALING_OPTIONS)
    return replace(spec, **{name: OPTIONS[name].default for name in unusable} | values)


def kept_options(restored: JobSpec, earlier: JobSpec) -> list[str]:
    """Return the options of access that a rollback has not taken from the earlier revision."""
    return differing(restored, earlier, ACCESS_OPTIONS)


def differing(one: JobSpec, other: JobSpec, names: Iterable[str]) -> list[str]:
    return [name for name in names if getattr(one, name) != getattr(other, name)]


def note_on_access(restored: JobSpec, earlier: JobSpec) -> str:
    """Describe the access that a rollback has kept, or return the empty string."""
    kept = kept_options(restored, earlier)
    if not kept:
        return ""
    states = (
        f"with {shlex.join(_arguments(restored, name))}"
        if getattr(restored, name)
        else f"without --{OPTIONS[name].cli}"
        for name in kept
    )
    command = update_command(earlier, [*kept, *differing(restored, earlier, ("keep_prefix", *_NEED_EXPOSURE))])
    note = f"a rollback never widens access, so {restored.name} runs {' and '.join(states)}"
    if has_engine_key(restored):
        note += "; the engine's own key is that of the earlier revision, so replace it first if it is revoked"
    return f"{note}; to widen it, run {command}"


def update_command(wanted: JobSpec, names: Sequence[str]) -> str:
    """Return the command that gives a service these options of `wanted`."""
    arguments = [argument for name in names for argument in _arguments(wanted, name)]
    return shlex.join(["gpulayer", "job", "update", wanted.name, *arguments])


def _arguments(spec: JobSpec, name: str) -> list[str]:
    option = OPTIONS[name]
    value = getattr(spec, name)
    if value == option.default:
        return ["--unset", option.cli]
    if isinstance(value, tuple):
        return [argument for item in value for argument in (f"--{option.cli}", item)]
    return Setting(option, value).spelled("cli").split()
