"""The methods of `Client`, written once: each function has the public signature and returns the request to send.

Pure. sync.py and aio.py turn them into blocking and async methods, so their first parameter is the client.
"""

import os
import sys
from collections.abc import Iterable, Mapping
from typing import Literal

from gpulayer.client.methods.calls import Call, Feed, array, body_of, document, event_feed, get, path_of, post, segment
from gpulayer.client.methods.inference_calls import names_of
from gpulayer.model.jobs.names.name_patterns import joined_patterns
from gpulayer.model.jobs.secret import checked_secret_name, checked_value
lazy from gpulayer.client.requests import JobRequest
lazy from gpulayer.client.run.pruned_runs import prune_call
lazy from gpulayer.wire.api.jobs import JobJson
lazy from gpulayer.wire.api.node_types import NodeJson, NodeStatusJson, ResourcesJson
lazy from gpulayer.wire.api.overview import Overview, OverviewJson
lazy from gpulayer.wire.api.responses.access import (
    CallerJson,
    ListedToken,
    NewJoinTokenJson,
    NewTokenJson,
    PolicyJson,
    QuotaJson,
    SecretJson,
)
lazy from gpulayer.wire.api.responses.cluster import (
    CaRotationJson,
    ClusterJson,
    EventJson,
    KeysJson,
    LeaveProgress,
    NodeCareJson,
    RecoveredJson,
    RemovedJson,
    StartedServicesJson,
    StatusJson,
)
lazy from gpulayer.wire.api.responses.diagnosis import AuditJson, ConnectivityJson
lazy from gpulayer.wire.api.responses.endpoints import TargetGroup
lazy from gpulayer.wire.api.responses.explain import DryRunJson, FitsJson
lazy from gpulayer.wire.api.responses.job_actions import CancelledJobsJson, JobsJson, PrunedJobJson
lazy from gpulayer.wire.api.responses.usage import NodeSeriesJson, UsageJson
lazy from gpulayer.wire.backup import BackupJson
lazy from gpulayer.wire.backup_archive import BackupPiece
lazy from gpulayer.wire.options.arguments import JobName, job_names

_PAGE_JOBS = 1000
# Longer than a node waits for an election before it responds by itself.
_OVERVIEW_IDLE_SECONDS = 7.0


def dry_run(self: object, request: JobRequest) -> Call[DryRunJson]:
    """Return where the job would be placed now, and why not elsewhere: `fits`, `replicas`, `summary`."""
    return post("/v1/jobs?dry_run=1", body_of(request))


def fits(self: object, request: JobRequest) -> Call[FitsJson]:
    """Return how many `replicas` of the job could start now, and in `nodes` each node's `replicas` or `refusal`."""
    return post("/v1/resources/fits", body_of(request))


def jobs_page(query: Mapping[str, object], cursor: str | None) -> Call[tuple[list[JobJson], str | None]]:
    """Request one page of jobs and the cursor of the next."""
    path = path_of("/v1/jobs", **query, limit=_PAGE_JOBS, cursor=cursor)
    return Call(path=path, read=lambda page: (array(page["jobs"]), page["next"]))


def newest_jobs(
    self: object,
    limit: int,
    state: Literal["live", "ended", "all"] = "live",
    stale: bool = False,
    *,
    mine: bool = False,
    owner: str | None = None,
    names: str | Iterable[str] | None = None,
    since: float | None = None,
    directory: str | os.PathLike[str] | None = None,
) -> Call[JobsJson]:
    """Return the first `limit` (at most 1,000) of what `jobs` returns, as `jobs`. `next` is None if that is all."""
    return get(path_of("/v1/jobs", **job_filter(state, stale, mine, owner, names, since, directory), limit=limit))


def job_filter(
    state: str,
    stale: bool,
    mine: bool,
    owner: str | None,
    names: str | Iterable[str] | None,
    since: float | None,
    directory: str | os.PathLike[str] | None,
) -> dict[str, object]:
    """Return the parameters that select jobs."""
    flags = {"stale": "ok" if stale else None, "mine": 1 if mine else None}
    query: dict[str, object] = {"state": state, **flags, "owner": owner, "names": joined_patterns(names)}
    return query | {"since_utc": since} | ({} if directory is None else _directory_filter(os.fspath(directory)))


def _directory_filter(directory: str) -> dict[str, object]:
    """`run` records a directory without its links, and a --workdir is recorded as it was typed."""
    if sys.platform != "linux":  # no job runs on this machine, so the path is one of the nodes'
        return {"directory": directory}
    return {"directory": os.path.abspath(directory), "real_directory": os.path.realpath(directory)}


def cancel_page(owner: str, force: bool, cursor: str | None) -> Call[CancelledJobsJson]:
    """Cancel the next jobs of an owner."""
    return post("/v1/cancel", {"owner": owner, "force": force, "cursor": cursor})


def prune(
    self: object,
    jobs: JobName | Iterable[JobName] | None = None,
    *,
    state: Literal["succeeded", "failed", "cancelled", "lost"] | None = None,
    older_than: float = 0.0,
    owner: str | None = None,
    dry_run: bool = False,
    free: bool = False,
    node: str | None = None,
) -> Call[list[PrunedJobJson]]:
    """Remove ended jobs (default: all), and return the `id`, `name`, `owner` and `files` of each.

    Their logs can no longer be requested. `state`, `owner` and `older_than`, in seconds since a job ended,
    narrow the selection. Raises Refused if a named job is live. A job whose files a live job needs stays.

    `free` also deletes their files, and those of unlisted jobs. It takes only your own jobs, unless you
    give ids or an `owner`, and none whose files another job needs. It also deletes your snapshots on this machine.
    A job whose snapshot has edited source files, later files or a live model's code stays, unless you give its id.
    With `node`, only their sandboxes on that node are deleted. The jobs stay listed, and snapshots stay.
    """
    body = prune_body(jobs, state=state, older_than=older_than, owner=owner, dry_run=dry_run, free=free, node=node)
    return prune_call(body, lambda report: report.removed)


def prune_body(
    jobs: JobName | Iterable[JobName] | None,
    *,
    state: str | None,
    older_than: float,
    owner: str | None,
    dry_run: bool,
    free: bool,
    node: str | None = None,
) -> dict[str, object]:
    names = None if jobs is None else list(job_names("jobs", jobs))
    body: dict[str, object] = {"jobs": names, "state": state, "older_than_seconds": older_than, "dry_run": dry_run}
    body |= {} if owner is None else {"owner": owner}
    body |= {"free": True} if free else {}
    body |= {} if node is None else {"node": node}
    return body


def status(self: object) -> Call[StatusJson]:
    """Return a summary of the cluster: `leader`, `nodes`, `gpus`, `jobs`, `queued`, `unhealthy`, `warnings`."""
    return get("/v1/status")


def whoami(self: object) -> Call[CallerJson]:
    """Return this client's `name` and `role`, the id of its `token`, and the responding `node`."""
    return get("/v1/whoami")


def overview(self: object) -> Call[Overview]:
    """Return all `nodes` and `jobs` by id, `load` and `gpu_use` by node id, and `requests` by job id."""
    return get("/v1/overview")


def follow_overview(self: object) -> Feed[Overview]:
    """Yield the whole overview now, after every change, and at least every two seconds."""
    whole: Overview | None = None

    def merged(received: OverviewJson) -> Overview:
        nonlocal whole
        before = None if received["complete"] else whole
        whole = {
            **received,
            "complete": True,
            "nodes": _with_changes(before and before["nodes"], received["nodes"]),
            "jobs": _with_changes(before and before["jobs"], received["jobs"]),
            "load": _with_changes(before and before["load"], received["load"]),
            "gpu_use": _with_changes(before and before["gpu_use"], received["gpu_use"]),
            "requests": _with_changes(before and before["requests"], received["requests"]),
        }
        return whole

    return Feed(
        path_after=lambda _: "/v1/overview?follow=1", read=merged, is_resumed=True, idle_seconds=_OVERVIEW_IDLE_SECONDS
    )


def _with_changes[T](rows: Mapping[str, T] | None, changes: Mapping[str, T | None]) -> dict[str, T]:
    return {key: row for key, row in {**(rows or {}), **changes}.items() if row is not None}


def resources(self: object) -> Call[ResourcesJson]:
    """Return the cluster's capacity: GPU `models` (`idle`, `all`, `held`, `foreign`, `unhealthy`,
    `largest_idle_on_one_node` and its `node`), and `nodes` (CPUs, memory, disk, drivers)."""
    return get("/v1/resources")


def usage(
    self: object,
    *,
    since_utc: float | None = None,
    until_utc: float | None = None,
    by: str | Iterable[str] = ("job", "node"),
) -> Call[UsageJson]:
    """Return the GPU-hours that jobs held (default: in the last 7 days): `rows`, and their total `gpu_hours`.

    `by` groups by `job`, `name`, `owner`, `team`, `node` or `model`. By team, a row also has `lent_gpu_hours` and
    `borrowed_gpu_hours`. Check `is_complete`: `gaps` lists the periods without records.
    """
    dimensions = ",".join(map(str, by)) if isinstance(by, Iterable) and not isinstance(by, str) else by
    return get(path_of("/v1/usage", since_utc=since_utc, until_utc=until_utc, by=dimensions))


def prometheus_targets(self: object, targets: Literal["nodes", "replicas"] = "nodes") -> Call[list[TargetGroup]]:
    """Return the scrape targets that Prometheus discovers, each with `targets` and `labels`."""
    return Call(path=path_of("/v1/discovery/prometheus", targets=targets), read=array)


def audit(self: object) -> Call[AuditJson]:
    """Compare what runs on the hosts with what should run. `differences` is empty if they agree."""
    return get("/v1/audit?all=1")


def check_connectivity(self: object) -> Call[ConnectivityJson]:
    """Have the other nodes test the connected node's ports, and return each one's result in `peers`."""
    return post("/v1/connectivity")


def events(self: object, after: str | None = None, follow: bool = False) -> Feed[EventJson]:
    """Yield each of the cluster's events once, after the offset `after` or from the oldest that is kept.

    With `follow`, continue with new events, also across a daemon restart.
    """
    return event_feed("/v1/events", after, follow)


# --- nodes ------------------------------------------------------------------------------------------------------------


def _node_path(name: str) -> str:
    return f"/v1/nodes/{segment(name, 'node')}"


def nodes(self: object) -> Call[list[NodeJson]]:
    """Return each node with its devices and free capacity."""
    return Call(path="/v1/nodes", read=array)


def node(self: object, name: str) -> Call[NodeStatusJson]:
    """Return one node, by name, id or unique prefix: as in `nodes()`, plus its `replicas` and `warnings`.

    Raises NotFound, or InvalidRequest for an ambiguous prefix.
    """
    return get(_node_path(name))


def node_series(self: object, name: str, seconds: int | None = None) -> Call[NodeSeriesJson]:
    """Return a node's last hour, or `seconds`: `cpu_percent`, `memory_percent` and `gpus`, as in `Job.series`."""
    return get(path_of(f"{_node_path(name)}/series", seconds=seconds))


def cordon(self: object, name: str) -> Call[NodeCareJson]:
    """Place nothing new on the node; its replicas stay. Like all changes to a node, this needs the role admin."""
    return post(f"{_node_path(name)}/cordon")


def start_services(self: object) -> Call[StartedServicesJson]:
    """Restart the services that ended with this node's host, without waiting for a leader."""
    return post("/v1/start-services")


def uncordon(self: object, name: str) -> Call[NodeCareJson]:
    """Allow placements on the node again, and end a drain."""
    return post(f"{_node_path(name)}/uncordon")


def block(
    self: object, name: str, *, gpu: str | None = None, lasts_seconds: float | None = None, reason: str = ""
) -> Call[NodeCareJson]:
    """Place nothing new on a node or on one of its GPUs for a time (default 24 hours, at most 30 days).

    Running replicas stay. `name` is a node, or a replica such as `web.0` for the node where it runs or last ran. `gpu`
    is a UUID or a name that `gpulayer node status` shows.
    """
    body = {"gpu": gpu, "reason": reason} | ({} if lasts_seconds is None else {"lasts_seconds": lasts_seconds})
    return post(f"{_node_path(name)}/block", body)


def unblock(self: object, name: str, *, gpu: str | None = None) -> Call[NodeCareJson]:
    """End the block of that GPU, or the blocks of the node and all its GPUs."""
    return post(f"{_node_path(name)}/unblock", {"gpu": gpu})


def drain(self: object, name: str, *, deadline_seconds: float | None = None) -> Call[NodeCareJson]:
    """Move or stop the node's replicas. The result's `effects` say what happens to each.

    After `deadline_seconds`, the remaining replicas are stopped and queued. Without a deadline they stay.
    """
    return post(f"{_node_path(name)}/drain", {"deadline_seconds": deadline_seconds})


def drained(self: object, name: str) -> Call[NodeCareJson]:
    """Return the replicas that are `left` on the node, each with what it `waits_for`."""
    return get(f"{_node_path(name)}/drain")


def remove_node(
    self: object, name: str, *, abandon_replicas: bool = False, abandon_files: bool = False
) -> Call[RemovedJson]:
    """Remove a node that is permanently gone.

    Raises Refused while the node is alive, its host is up and may run replicas, or its work has not moved yet.
    `abandon_replicas` counts its replicas as lost. Any that still run are never stopped, and may run twice.
    `abandon_files` gives up the files of its stateful replicas, which then start elsewhere in empty directories.
    """
    given = {"abandon_replicas": abandon_replicas, "abandon_files": abandon_files}
    return post(f"{_node_path(name)}/remove", {key: True for key, is_set in given.items() if is_set})


def leave(self: object, stop_all: bool = False, *, abandon_files: bool = False) -> Feed[LeaveProgress]:
    """Make the daemon leave the cluster and exit. Yields `{"state": "stopping", "left": N}`, then `{"state": "left"}`.

    Raises Refused while replicas run, unless `stop_all` stops them first. It also does while stateful replicas have
    their files on the node, unless `abandon_files` gives those up.
    """
    body = {"stop_all": stop_all, **({"abandon_files": True} if abandon_files else {})}
    return Feed(method="POST", path_after=lambda last: "/v1/leave", body=body, read=document, is_resumed=False)


# --- tokens -----------------------------------------------------------------------------------------------------------


def tokens(self: object) -> Call[list[ListedToken]]:
    """Return each token's id, role, label, job, user, creation time and expiry, but never its secret.

    Tokens with the role `join` also have their remaining uses, and keys their `limits` and their tokens so far.
    """
    return Call(path="/v1/tokens", read=lambda response: array(response["tokens"]))


def create_token(
    self: object,
    role: Literal["admin", "submit", "read", "user", "invoke", "consumer", "agent"],
    label: str = "",
    *,
    job: str | None = None,
    user: str | None = None,
    lasts_seconds: float | None = None,
    max_gpus: float | None = None,
    requests_per_minute: int | None = None,
    tokens_per_minute: int | None = None,
    concurrent_requests: int | None = None,
    budget_tokens: int | None = None,
    budget_period: Literal["day", "month"] | None = None,
    models: str | Iterable[str] | None = None,
    background: bool | None = None,
    manages: bool = False,
    scope: Literal["own_models", "shared_models"] | None = None,
    gpu_hours: float | None = None,
    secrets: str | Iterable[str] | None = None,
) -> Call[NewTokenJson]:
    """Create a token. Returns its fields with the secret `token`, which is never shown again.

    `user` names the owner of its jobs and secrets, and `max_gpus` sets that owner's quota. A token with the role
    `invoke` is a key for the gateway, and `job` limits it to the service with that name. The arguments from
    `requests_per_minute` to `background` are a key's limits. With `manages`, it also opens the management paths of
    engines. Without the role admin, only keys for the caller's own services and shared ones can be created.
    In place of `job`, `scope` limits a key to the models that its owner serves, or to shared ones.
    A key's `opens` lists its models, and `notes` says if it opens nothing.

    Anybody who can run jobs can create a token with the role `agent`, which acts for them. It needs `lasts_seconds`.
    Its jobs may have the named `secrets`, and are stopped at its end, or when they have used `gpu_hours` together.
    """
    # An empty name must be sent and refused: omitting it would create a key for all services.
    given = {
        "job": job,
        "user": user,
        "lasts_seconds": lasts_seconds,
        "max_gpus": max_gpus,
        "requests_per_minute": requests_per_minute,
        "tokens_per_minute": tokens_per_minute,
        "concurrent_requests": concurrent_requests,
        "budget_tokens": budget_tokens,
        "budget_period": budget_period,
        "models": None if models is None else names_of(models),
        "background": background,
        "manages": manages or None,
        "scope": scope,
        "gpu_hours": gpu_hours,
        "secrets": None if secrets is None else names_of(secrets),
    }
    return post("/v1/tokens", {"role": role, "label": label} | {k: v for k, v in given.items() if v is not None})


def create_join_token(
    self: object, *, uses: int = 1, lasts_seconds: float = 3600.0, advertise: str = "", node: str | None = None
) -> Call[NewJoinTokenJson]:
    """Create a token that admits `uses` hosts.

    Returns `id`, `token` (never shown again), `expires_at_utc`, `seed` (the HOST:PORT to join) and `bind` (the address
    that the new host must listen on; None: loopback). `advertise` overrides the seed's host. With `node`, a name or id,
    the token readmits only that member, once. Raises Refused if no other host can reach this node, and NotFound for an
    unknown `node`.
    """
    body = {"uses": uses, "lasts_seconds": lasts_seconds, **({"advertise": advertise} if advertise else {})}
    if node is not None:  # an empty name must be sent and refused: omitting it would create a token for any host
        body["node"] = node
    return post("/v1/join-tokens", body)


def ca_pem(self: object) -> Call[str]:
    """Return the cluster's CA certificate, which clients of a gateway must trust unless it has its own."""
    return Call(path="/v1/ca", read=str, is_text=True)


def revoke_token(self: object, token_id: str) -> Call[None]:
    """Revoke a token. Raises NotFound."""
    return Call(method="DELETE", path=f"/v1/tokens/{segment(token_id, 'token')}", read=lambda response: None)


def policy(self: object) -> Call[PolicyJson]:
    """Return the cluster's policy: `half_life_seconds`, `idle_timeout_seconds`, `limits`, and limits of `owners`."""
    return Call(path="/v1/policy", read=document)


def set_policy(
    self: object,
    *,
    half_life_seconds: float | None = None,
    idle_timeout_seconds: float | None = None,
    limits: Mapping[str, float | str | None] | None = None,
    owner: str | None = None,
    create_accounts: bool | None = None,
    account_uids: str | None = None,
    limit_memory: bool | None = None,
    retention_seconds: float | None = None,
    yes: bool = False,
) -> Call[PolicyJson]:
    """Change the settings that are given, and return the policy. 0 turns a setting off.

    `limits`, such as {"max_gpus": 4}, are for `owner` or for everyone. None removes one, and
    "unlimited" exempts `owner`. With `create_accounts`, the nodes create a Unix account for each user who has none,
    with a uid from `account_uids`, such as "70000-99999".
    `limit_memory` gives new jobs a memory limit, except on the nodes that the result names in `unenforced`.

    After `retention_seconds`, the nodes delete unused results and uploads. If that would delete files at once, the call
    raises Refused with their list, unless `yes` is set.
    """
    settings: dict[str, object] = {"half_life_seconds": half_life_seconds, "idle_timeout_seconds": idle_timeout_seconds}
    if create_accounts is not None:
        settings["create_accounts"] = create_accounts
    if account_uids is not None:
        settings["account_uids"] = account_uids
    if limit_memory is not None:
        settings["limit_memory"] = limit_memory
    if retention_seconds is not None:
        settings |= {"retention_seconds": retention_seconds, "yes": yes}
    return Call(method="POST", path="/v1/policy", body={**settings, "limits": limits, "owner": owner}, read=document)


def quotas(self: object) -> Call[list[QuotaJson]]:
    """Return the `owner`, `max_gpus`, `held_gpus` and `past_gpus` of each owner who has a quota or uses GPUs."""
    return Call(path="/v1/quotas", read=lambda response: array(response["quotas"]))


def set_quota(self: object, owner: str, max_gpus: float) -> Call[QuotaJson]:
    """Limit the GPUs that an owner's jobs hold together. Further work waits, and nothing that runs is stopped."""
    return post(f"/v1/quotas/{segment(owner, 'owner')}", {"max_gpus": max_gpus})


def remove_quota(self: object, owner: str) -> Call[None]:
    """Remove an owner's quota. Raises NotFound."""
    return Call(method="DELETE", path=f"/v1/quotas/{segment(owner, 'owner')}", read=lambda response: None)


# --- secrets ----------------------------------------------------------------------------------------------------------


def _secret_path(name: str) -> str:
    return f"/v1/secrets/{checked_secret_name(name)}"


def secrets(self: object, *, all: bool = False, owner: str | None = None) -> Call[list[SecretJson]]:
    """Return the caller's secrets: `name`, `owner`, `version`, times and the live `jobs` that use each, but no value.

    An admin can list those of `all` owners, or of one `owner`.
    """
    path = path_of("/v1/secrets", all=1 if all else None, owner=owner)
    return Call(path=path, read=lambda response: array(response["secrets"]))


def set_secret(self: object, name: str, value: str) -> Call[SecretJson]:
    """Create a secret of the caller or change its value, and return it as `secrets()` does.

    Existing jobs keep their value until `job.update(renew=True)`.
    """
    return post(_secret_path(name), {"value": checked_value(value)})


def remove_secret(self: object, name: str, *, owner: str | None = None) -> Call[None]:
    """Remove a secret; for an admin, also another `owner`'s. Raises NotFound, or Refused while a live job uses it."""
    return Call(method="DELETE", path=path_of(_secret_path(name), owner=owner), read=lambda response: None)


# --- consensus --------------------------------------------------------------------------------------------------------


def cluster(self: object) -> Call[ClusterJson]:
    """Return the leader, voters and standbys (`members`), the log's `term` and `index`, and the gossip `keys`.

    If the response does not come from the leader, `log_unknown` says why.
    """
    return get("/v1/cluster")


def recover(self: object, confirmed: bool = False) -> Call[RecoveredJson]:
    """After a permanent loss of quorum, continue with this node's log and make it the only voter.

    Without `confirmed`, only report what would be lost: `missing`, `last_change_utc`. Raises Refused while there is a
    leader, or if a reachable node has a longer log.
    """
    return post("/v1/cluster/recover", {"confirmed": confirmed})


def backup(self: object) -> Call[BackupJson]:
    """Return the replicated state, including the cluster's secrets, as `gpulayer cluster restore` takes it."""
    return post("/v1/cluster/backup")


def whole_backup(self: object) -> Feed[BackupPiece]:
    """Yield a backup with bundles and usage: pieces of its file as `data` in Base64, and finally its `summary`."""
    path = "/v1/cluster/whole-backup"
    return Feed(method="POST", path_after=lambda last: path, body={}, read=document, is_resumed=False)


def rotate_ca(self: object, *, finish: bool = False) -> Call[CaRotationJson]:
    """Distribute a new CA. With `finish`, also switch to it and retire the old one. `cluster()` shows the progress."""
    return post("/v1/cluster/rotate-ca", {"finish": finish})


def rotate_keys(self: object) -> Call[KeysJson]:
    """Start replacing the gossip key, and return the keys as `cluster()` does. Raises Refused during a rotation."""
    return post("/v1/cluster/rotate-keys")
