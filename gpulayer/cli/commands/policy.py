"""gpulayer policy show and set.

The *policy* is the cluster's settings, together with the limits of *owners*, the names under which jobs are recorded. A
limit applies to each owner separately. For example, after `policy set --max-gpus 8` and `policy set --owner alice
--max-gpus 16`, alice may hold 16 GPUs, and every other owner 8. A *class* is several owners in one argument, as in
alice,bob or @FILE.
"""

from contextlib import suppress
from functools import partial
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.access.classes import existing_owners
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.scheduling.limit_options import KEY_OF_OPTION, limit_of, written_limit
from gpulayer.client.sync import Client
from gpulayer.files.people_list import is_class
from gpulayer.model.access.people import NAME_SUFFIX
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.scheduling.owner_limits import LIMITS
from gpulayer.model.units import format_duration, parse_duration
lazy from gpulayer.wire.api.responses.access import PolicyJson


@Help(examples={"Show the policy.": "gpulayer policy show"})
def policy_show(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show the cluster's policy."""
    _print(connection.client().policy(), json=json)


@Help(
    examples={
        "Limit every owner to 8 GPUs, and a batch job to 2 days.": (
            "gpulayer policy set --max-gpus 8 --max-timeout 48h"
        ),
        "Make an exception for one owner.": "gpulayer policy set --owner alice --max-gpus 16",
        "End jobs that leave their GPUs unused.": "gpulayer policy set --idle-timeout 2h",
    },
    common_options="--owner --max-gpus --max-timeout --idle-timeout --daily-budget",
    sections={
        "Limit an owner's jobs": (
            "--owner --max-gpus --gpu-hours --max-cpus --max-memory --max-priority --max-timeout --max-stop-grace "
            "--max-queued-jobs --max-sandbox --max-kept"
        ),
        "Limit an owner's use of models": "--rpm --tpm --concurrency --daily-budget --monthly-budget --outside-budget",
        "Set the rules of the queue": "--half-life --idle-timeout",
        "Delete old files": "--retention --yes",
        "Keep people apart": "--create-accounts --account-uids --limit-memory",
    },
)
def policy_set(
    *,
    half_life: str | None = None,
    idle_timeout: str | None = None,
    max_gpus: str | None = None,
    gpu_hours: str | None = None,
    max_priority: str | None = None,
    max_timeout: str | None = None,
    max_stop_grace: str | None = None,
    max_cpus: str | None = None,
    max_memory: str | None = None,
    max_queued_jobs: str | None = None,
    max_sandbox: str | None = None,
    max_kept: str | None = None,
    rpm: str | None = None,
    tpm: str | None = None,
    concurrency: str | None = None,
    daily_budget: str | None = None,
    monthly_budget: str | None = None,
    outside_budget: str | None = None,
    owner: str | None = None,
    create_accounts: bool | None = None,
    account_uids: Annotated[str | None, Parameter(metavar="FIRST-LAST")] = None,
    limit_memory: bool | None = None,
    retention: Annotated[str | None, Parameter(metavar="DURATION")] = None,
    yes: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Change the limits of every owner or of one, the rules of the queue, or the access to models.

    A limit also takes the value unlimited. With --owner, the value default returns to the limit of everyone.

    Parameters
    ----------
    half_life
        After this long, such as 7d, an owner's past GPU time counts half in the queue. At 0 it does not count.
    idle_timeout
        End jobs whose GPUs have been unused for this long, such as 2h, including those that are running. Services with
        --model or --max-replicas are exempt, and stateful ones are parked. 0 turns it off.
    max_gpus
        The GPUs that an owner's jobs hold together, such as 4 or 0.5. Further work waits.
    gpu_hours
        The GPU-hours of an owner in each UTC month, such as 200/month. Once they are spent, new work waits.
    max_priority
        The highest priority of a job.
    max_timeout
        The longest run time of a batch, such as 48h. A batch without --timeout gets this one.
    max_stop_grace
        The longest --stop-grace, and the longest --pre-stop-timeout.
    max_cpus
        The CPUs that an owner's jobs reserve together. Further work waits.
    max_memory
        The memory that an owner's jobs reserve together, such as 512GiB. Further work waits.
    max_queued_jobs
        How many jobs of an owner may wait. A further submit is refused.
    max_sandbox
        The disk space of one sandbox, such as 200GiB. A job that uses more is stopped.
    max_kept
        The results that an owner may keep on one node with job keep, such as 500GiB. Default: a quarter of its disk.
    rpm
        The requests per minute of all gateway keys of an owner together, like the next five.
    tpm
        Input and output tokens per minute, such as 50k.
    concurrency
        Requests at the same time.
    daily_budget
        Tokens per UTC day, such as 2M.
    monthly_budget
        Tokens per UTC month, such as 50M.
    outside_budget
        Tokens per UTC month at the routes' URLs. Once they are spent, the cluster's own models still answer.
    owner
        Set the limits of this user only. For several, give alice,bob, team:NAME, or @FILE with one name on each line.
    create_accounts
        Let each root daemon create a Unix account for a user who has none there, when their first job starts.
    account_uids
        The uids of the accounts that are created from now on. Default: 70000-99999.
    limit_memory
        Limit each job that is submitted from now on to its --memory, or else to its GPUs' part of the host's memory.
    retention
        Delete results and uploads that have been unused for this long, such as 90d. Kept jobs, needed files and
        protected weights stay. 0 turns it off, which is the default.
    yes
        Set --retention although it deletes files at once. Without this, those are only listed.
    """
    given = {
        "max-gpus": max_gpus,
        "gpu-hours": gpu_hours,
        "max-priority": max_priority,
        "max-timeout": max_timeout,
        "max-stop-grace": max_stop_grace,
        "max-cpus": max_cpus,
        "max-memory": max_memory,
        "max-queued-jobs": max_queued_jobs,
        "max-sandbox": max_sandbox,
        "max-kept": max_kept,
        "rpm": rpm,
        "tpm": tpm,
        "concurrency": concurrency,
        "daily-budget": daily_budget,
        "monthly-budget": monthly_budget,
        "outside-budget": outside_budget,
    }
    limits = {KEY_OF_OPTION[option]: limit_of(option, value) for option, value in given.items() if value is not None}
    settings = (half_life, idle_timeout, create_accounts, account_uids, limit_memory, retention)
    if all(setting is None for setting in settings) and not limits:
        raise InvalidRequest("nothing to set", hint="add --half-life, --idle-timeout or a limit such as --max-gpus")
    client = connection.client()
    set_for = partial(
        client.set_policy,
        half_life_seconds=None if half_life is None else parse_duration(half_life, "--half-life"),
        idle_timeout_seconds=None if idle_timeout is None else parse_duration(idle_timeout, "--idle-timeout"),
        limits=limits or None,
        create_accounts=create_accounts,
        account_uids=account_uids,
        limit_memory=limit_memory,
        retention_seconds=None if retention is None else parse_duration(retention, "--retention"),
        yes=yes,
    )
    is_for_class = owner is not None and is_class([owner])
    for each in existing_owners(client, owner) if owner and is_for_class else [owner]:
        changed = set_for(owner=each)
    _print(changed, json=json)
    _note_effects(changed, has_set_idle_timeout=idle_timeout is not None, has_set_uids=account_uids is not None)
    if owner is not None and not is_for_class:
        _note_likely_person(client, owner)


def _note_effects(policy: PolicyJson, *, has_set_idle_timeout: bool, has_set_uids: bool) -> None:
    if has_set_idle_timeout and policy["idle_timeout_seconds"]:
        note("note: downloads and work on the CPU count as idle time; a job with --idle-timeout 0 is exempt")
    if has_set_uids and not policy.get("create_accounts"):
        note("note: no account is created until you add --create-accounts")


def _note_likely_person(client: Client, owner: str) -> None:
    """An admin may know a person by their email address or their Unix name, which own nothing of theirs."""
    with suppress(GpulayerError):  # the limits are set, so the command has succeeded
        for person in client.people():
            if person["name"] != owner and (person["email"] == owner.lower() or person["name"] == owner + NAME_SUFFIX):
                note(
                    f"note: this does not apply to the person who signs in as {person['name']}; use that name for them"
                )


def _print(policy: PolicyJson, *, json: bool) -> None:
    if json:
        print_json(policy)
        return
    for name, seconds in (("half-life", policy["half_life_seconds"]), ("idle timeout", policy["idle_timeout_seconds"])):
        print_line(f"{name}: {format_duration(seconds) if seconds else 'off'}")
    for owner, limits in {
        "everyone": policy["limits"],
        **{f"owner {k}": v for k, v in policy["owners"].items()},
    }.items():
        if limits:
            shown = (_shown(key, value) for key, value in limits.items())
            print_line(f"limits of {owner}: {', '.join(shown)}")
    if policy.get("create_accounts"):
        print_line(f"create-accounts: on, with the uids {policy['account_uids']}")
    if retention_seconds := policy.get("retention_seconds"):
        print_line(f"retention: {format_duration(retention_seconds)}")
    if policy.get("limit_memory"):
        print_line("limit-memory: on")
        for sentence in policy["unenforced"]:
            print_line(f"  {sentence}")


def _shown(key: str, value: float | str) -> str:
    """A newer daemon may have limits that this version does not know."""
    return f"{LIMITS[key].option} {written_limit(key, value)}" if key in LIMITS else f"{key} {value}"
