"""gpulayer token create, list, update, suspend, restore and revoke, and gpulayer whoami.

    kind                created with      allows
    an API token        --role user, ...  calling the API. A person's API token is also called a *login*.
    a key               --role invoke     only calling services through the gateway
    an agent's token    --role agent      a coding agent to submit jobs for its creator, and to manage only those
    a join token        --join            a host to join the cluster

A token's secret is printed once, and all other commands take its id, such as t-4c1d2e3f. A *class* is several people in
--user, as in alice,bob or @FILE. Each of them gets a token.
"""

import math
import os
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Literal, TypeAlias

from cyclopts import Parameter

from gpulayer.cli.access.classes import for_each, new_people
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.gateway.key_limits import NO_LIMITS, LimitOptions, agent_text, allowance_lines, limits_text
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.known_nodes import endpoints_of
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, ago, make_stdout_private, note, print_json, print_line, print_table, utc
from gpulayer.client.connecting.address import Loopback, Secure, is_loopback, parse_url
from gpulayer.client.sync import Client
from gpulayer.files.people_list import is_class
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.token_cache import APPROVED_SECONDS, APPROVED_SECONDS_ALONE
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied, Unreachable
from gpulayer.model.units import counted, format_duration, parse_duration
lazy from gpulayer.cli.run.own_daemon import start_own_daemon
lazy from gpulayer.cli.serving.model_access import ModelAccess
lazy from gpulayer.files.jobs.project import project_of, settings_of
lazy from gpulayer.wire.api.responses.access import ListedToken, NewJoinTokenJson, NewTokenJson

_NAMES_SHOWN_MAX = 8
_PRIVATE_PROJECT_EXAMPLE = (
    "[tool.gpulayer]",
    "private = true",
    'links = ["data"]    # shared with the project',
    'outputs = ["out*"]  # start empty in each job',
)
_KeyId: TypeAlias = Annotated[str, Parameter(help="The id from gpulayer token list.")]


@Help(
    examples={
        "Admit up to 8 hosts.": "gpulayer token create --join --uses 8",
        "Let a colleague run jobs.": "gpulayer token create --role user --user alice --for 90d",
        "Create a key for the models.": "gpulayer token create --role invoke --label notebook",
    },
    common_options="--role --user --join --uses --for --gpu-hours",
    sections={
        "Admit a person or a program": "--role --user --same-person --max-gpus --job --shared --manage --label --for",
        "Limit an agent": "--gpu-hours --secret",
        "Admit hosts": "--join --uses --advertise --node",
    },
)
def token_create(
    *,
    role: Literal["admin", "submit", "read", "user", "invoke", "consumer", "agent"] | None = None,
    user: str | None = None,
    same_person: Annotated[tuple[str, ...], Parameter(negative=(), metavar="NAME")] = (),
    max_gpus: float | None = None,
    gpu_hours: float | None = None,
    secret: Annotated[tuple[str, ...], Parameter(negative=())] = (),
    job: str | None = None,
    shared: Annotated[bool, Parameter(negative=())] = False,
    manage: Annotated[bool, Parameter(negative=())] = False,
    label: str = "",
    join: bool = False,
    uses: int | None = None,
    lasts: Annotated[str | None, Parameter(name="--for")] = None,
    advertise: str | None = None,
    node: str | None = None,
    limits: LimitOptions = NO_LIMITS,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Create a token and print it. It is never shown again.

    With --join, the output is the command to run on the joining host. With --user, the command that connects that
    person follows on stderr.

    Parameters
    ----------
    role
        Create an API token. user can view the cluster, and run and manage its own unprivileged jobs. read can view the
        status and logs of all jobs. submit can also submit, change and enter any job. admin can do everything.
        consumer can only create keys for shared models and see its own usage. invoke is a key, which can only call
        exposed services through the gateway. agent acts for you until --for ends, and can change only the jobs that it
        has submitted. Without the role admin, you can create only an agent's token, and keys for your own services and
        shared ones.
    user
        The person who holds the token, and owns its jobs and secrets. Required for a user or a consumer. A key's
        tokens are counted for this person, who by default is you.
    same_person
        --user also takes several users or consumers, as alice,bob, team:NAME, or @FILE with one name on each line. None
        gets a token if a name is already in use, unless this option says that it is the same person. Repeatable.
    max_gpus
        Set the quota of that owner: the most GPUs that their jobs may hold together.
    gpu_hours
        With --role agent: stop its jobs once they have used this many GPU-hours together.
    secret
        With --role agent: one of your secrets that its jobs may have. Repeat it for more.
    job
        With --role invoke: the name of the only service that the token may call. Default: all.
    shared
        With --role invoke: the key opens only shared models and routes, also later ones.
    manage
        With --role invoke: the key also opens an engine's management paths, such as those that replace its weights.
    label
        A description for gpulayer token list.
    join
        Create a token that admits hosts to the cluster.
    uses
        How many hosts it admits. Default: 1.
    lasts
        How long the token is valid, such as 15m or 90d. Default: 1h for a join token, else until it is revoked. An
        agent's token needs it, and lasts at most 7d.
    advertise
        The address to join through. Default: this node's. Use 127.0.0.1 for more nodes on this host.
    node
        Readmit only this member, by name or id, after it has lost its certificate or let it expire.
    """
    if role != "invoke":
        _reject_key_options(job=job, manage=manage, limits=limits)
    if shared:
        _check_shared_key(role, job)
    _check_agent_options(role, has_limits=gpu_hours is not None or bool(secret), lasts=lasts)
    is_for_class = user is not None and is_class([user])
    _check_class_options(role, is_for_class=is_for_class, same_person=same_person)
    given = limits.given()
    client = connection.client()
    make_stdout_private()
    if join:
        _reject_role_options(role=role, label=label, user=user, max_gpus=max_gpus)
        _create_join_token(client, uses=uses, lasts=lasts, advertise=advertise, node=node, json=json)
        return
    if role is None:
        raise InvalidRequest(
            "the kind of token was not given",
            hint="use --role admin, submit, read, user, consumer or agent, invoke for a key, or --join for a new host",
        )
    _reject_join_options(uses=uses, advertise=advertise, node=node)
    _check_holder_options(role, user=user, max_gpus=max_gpus)
    lasts_seconds = None if lasts is None else parse_duration(lasts, "--for")
    if user is not None and is_for_class:
        create = partial(client.create_token, role, label, lasts_seconds=lasts_seconds, max_gpus=max_gpus)
        _create_logins(client, new_people(client, user, same_person), lambda name: create(user=name), json=json)
        return
    if role == "agent":
        _start_daemon_if_needed(client, connection)
        _refuse_inside_job(client, "create")
    made = client.create_token(
        role,
        label,
        job=job,
        user=user,
        lasts_seconds=lasts_seconds,
        max_gpus=max_gpus,
        manages=manage,
        scope="shared_models" if shared else None,
        gpu_hours=gpu_hours,
        secrets=secret or None,
        **given,
    )
    if json:
        print_json(made)
    elif role == "agent":
        _print_agent_token(made, gpu_hours)
    else:
        models = [each for each in limits.model if each]
        _print_token(client, made, job=job, models=models, user=user, manages=manage, is_for_shared=shared)


def _check_shared_key(role: str | None, job: str | None) -> None:
    if role != "invoke" or job is not None:
        raise InvalidRequest("--shared requires --role invoke, and no --job", hint="remove --shared or the other")


def _reject_join_options(**options: object) -> None:
    if any(value is not None for value in options.values()):
        raise InvalidRequest("--uses, --advertise and --node require --join", hint="add --join, or remove them")


def _check_class_options(role: str | None, *, is_for_class: bool, same_person: tuple[str, ...]) -> None:
    if is_for_class and role not in ("user", "consumer"):
        raise InvalidRequest("several people require --role user or consumer", hint="create other tokens one by one")
    if same_person and not is_for_class:
        raise InvalidRequest("--same-person requires several people in --user", hint="remove --same-person")


def _create_logins(client: Client, names: list[str], create: Callable[[str], NewTokenJson], *, json: bool) -> None:
    """Print a name and a token on each line, as for a mail merge."""
    public_url = None

    def show(made: NewTokenJson) -> None:
        nonlocal public_url
        public_url = made["login_url"]
        print_line(f"{made['user']},{made['token']}")
        for text in made["notes"]:
            note(f"note: {text}")

    for_each(names, create, show, json=json)
    if not json:
        note(f"created {counted(len(names), 'token')}; send each person only their own")
        with suppress(GpulayerError):  # the tokens exist, so the command has succeeded
            _print_how_to_connect(client, "each person", public_url)


def _refuse_inside_job(client: Client, verb: str) -> None:
    """At the daemon's socket, an agent's job without a token would count as the person whose account it has."""
    if "GPULAYER_JOB_ID" in os.environ and client.whoami()["token"] is None:
        raise PermissionDenied(f"a job cannot {verb} an agent's token", hint=f"{verb} it in your own shell")


def _reject_secret(token_id: str, participle: str) -> None:
    """A token must not reach a URL, which a proxy may log."""
    if token_id.startswith(("gpl_", "gpa_")):
        hint = "find its id by its holder, label or last use in gpulayer token list"
        raise NotFound(f"nothing was {participle}, because this is the token itself, and not its id", hint=hint)


def _start_daemon_if_needed(client: Client, connection: Connection) -> None:
    """On a workstation, this may come before the first `gpulayer run`, which would start the user's own daemon."""
    try:
        client.whoami()
    except Unreachable as error:
        if sys.platform != "linux":
            raise
        start_own_daemon(client, connection, error)


def _print_agent_token(made: NewTokenJson, gpu_hours: float | None) -> None:
    print_line(made["token"])
    hours = "without a limit of GPU-hours" if gpu_hours is None else f"with {gpu_hours:.10g} GPU-hours"
    note(f"an agent of {made['user']}, {hours}, {_expiry(made['expires_at_utc'])}; pass it in $GPULAYER_TOKEN")
    note(f"to stop it and its jobs earlier: gpulayer token revoke {made['id']}")
    for text in made["notes"]:
        note(f"note: {text}")
    if not _is_in_private_project():
        note(
            "note: an agent's jobs can overwrite a project's files, unless its pyproject.toml declares what they share:"
        )
        for line in _PRIVATE_PROJECT_EXAMPLE:
            note(f"  {line}")


def _is_in_private_project() -> bool:
    with suppress(GpulayerError, OSError):  # the token exists, so the command has succeeded
        directory = os.getcwd()
        return settings_of(project_of(directory), directory).snapshot
    return False


def _create_join_token(
    client: Client, *, uses: int | None, lasts: str | None, advertise: str | None, node: str | None, json: bool
) -> None:
    seconds = parse_duration(lasts if lasts is not None else "1h", "--for")
    join_token = client.create_join_token(
        uses=1 if uses is None else uses, lasts_seconds=seconds, advertise=advertise or "", node=node
    )
    if json:
        print_json(join_token)
    else:
        _print_join_token(join_token, seconds)


def _check_agent_options(role: str | None, *, has_limits: bool, lasts: str | None) -> None:
    if role != "agent" and has_limits:
        hint = "for a person's budget, use gpulayer policy set --owner NAME --gpu-hours N/month"
        raise InvalidRequest("--gpu-hours and --secret require --role agent", hint=hint)
    if role == "agent" and lasts is None:
        raise InvalidRequest("--role agent requires --for", hint="add a time of at most 7d, as in --for 10h")


def _reject_key_options(*, job: str | None, manage: bool, limits: LimitOptions) -> None:
    """Reject the options that need --role invoke."""
    if job is not None:
        raise InvalidRequest("--job requires --role invoke", hint="use --role invoke, or remove --job")
    if manage:
        raise InvalidRequest("--manage requires --role invoke", hint="use --role invoke, or remove --manage")
    if limits.given():
        raise InvalidRequest("only a key can have limits", hint="use --role invoke, or remove the limits")


def _reject_role_options(*, role: str | None, label: str, user: str | None, max_gpus: float | None) -> None:
    """Reject the options that a join token cannot have."""
    if role is not None or label:
        raise InvalidRequest(
            "--join cannot be combined with --role or --label", hint="create the two tokens separately"
        )
    if user is not None or max_gpus is not None:
        raise InvalidRequest("--user and --max-gpus require --role", hint="remove them, or remove --join")


def _check_holder_options(role: str, *, user: str | None, max_gpus: float | None) -> None:
    if role in ("user", "consumer") and user is None:
        raise InvalidRequest(f"--role {role} requires --user", hint="name the person, as in --user alice")
    if role == "invoke" and max_gpus is not None:
        raise InvalidRequest("--role invoke cannot be combined with --max-gpus", hint="remove --max-gpus")


def _print_token(
    client: Client,
    made: NewTokenJson,
    *,
    job: str | None,
    models: list[str],
    user: str | None,
    manages: bool,
    is_for_shared: bool,
) -> None:
    """Print the token on stdout, and what it allows on stderr."""
    print_line(made["token"])
    is_key = made["role"] == "invoke"
    scope = ""
    if is_key:
        scope = " for shared models" if is_for_shared else f" for {_services_of(client, job, models)}"
    if manages:
        scope += ", including management paths"
    if user:
        scope += f", held by {user}" if is_key else f" for {user}"
    if made.get("max_gpus") is not None:
        scope += f", with a GPU quota of {made['max_gpus']:g}"
    if expiry := made.get("expires_at_utc"):
        scope += f", until {utc(expiry)}"
    note(f"role {made['role']}{scope}; revoke it with: gpulayer token revoke {made['id']}")
    if opens := made["opens"]:
        note(f"it opens {_some(opens)}")
    for text in made.get("notes", ()):
        note(f"note: {text}")
    if made["role"] in ("submit", "admin") and not made.get("user"):
        with suppress(GpulayerError):  # the token exists, so the command has succeeded
            _note_separate_owner(client)
    if user is not None and not is_key:
        with suppress(GpulayerError):  # the token exists, so the command has succeeded
            _print_how_to_connect(client, user, made["login_url"])


def _note_separate_owner(client: Client) -> None:
    name = client.whoami()["name"]
    if name and USER_PATTERN.fullmatch(name):
        note(f"note: this token is a new owner, without your secrets; for a machine of your own, add --user {name}")


def _some(names: list[str]) -> str:
    more = len(names) - _NAMES_SHOWN_MAX
    return ", ".join(names[:_NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _services_of(client: Client, job: str | None, models: list[str]) -> str:
    if models and job is None:
        noun = "model" if len(models) == 1 else "models"
        return f"the {noun} {', '.join(models)}"
    with suppress(GpulayerError):  # the key exists, so the command has succeeded
        if job is None and client.whoami()["role"] != "admin":
            return "your own services and shared ones"
    return "all services" if job is None else f"service {job}"


def _print_how_to_connect(client: Client, user: str, public_url: str | None) -> None:
    """Print the command for a token's holder. It omits the token, because stderr often goes to a log."""
    who = user
    if public_url:
        note(f"{user} runs this and enters the token: gpulayer login {shlex.quote(public_url)}")
        who = f"if that address leads only to the gateway, {user}"
    address = parse_url(client.url)
    if public_url or not isinstance(address, Secure):
        if not (own := endpoints_of(node for node in client.nodes() if node["is_self"])):
            return
        address = Loopback(*own[0]) if is_loopback(own[0][0]) else Secure((own[0],))
    if isinstance(address, Secure):
        login = shlex.join(["gpulayer", "login", str(address), "--fingerprint", client.cluster()["authority"] or ""])
        note(f"{who} runs this and enters the token: {login}")
    else:
        settings = f"GPULAYER_URL={shlex.quote(str(address))} GPULAYER_TOKEN=<token>"
        note(f"{who} runs this on the daemon's host, which listens on loopback only: export {settings}")


def _print_join_token(made: NewJoinTokenJson, seconds: float) -> None:
    print_line(_command_to_join(made))
    within = format_duration(seconds)
    revoke = f"revoke it with: gpulayer token revoke {made['id']}"
    command = "this command" if sys.stdout.isatty() else "the command on standard output"
    if made["node"] is not None:
        note(
            f"readmits node {made['node']} within {within}; run {command} there with its usual options, such as "
            f"--data-dir; {revoke}"
        )
        return
    hosts = "1 host" if made["uses_left"] == 1 else f"{made['uses_left']} hosts"
    own = " and its own --data-dir" if made["bind"] is None and made["uses_left"] > 1 else ""
    note(f"admits {hosts} within {within}, each with {command}{own}; {revoke}")


def _command_to_join(made: NewJoinTokenJson) -> str:
    """Return the join command. The token is in a variable, because other users can read process arguments."""
    if made["bind"] is not None:
        where = f"--bind {made['bind']} "
    elif made["node"] is not None:  # a member already has its directory and ports
        where = ""
    else:  # another node on this host needs its own directory and ports
        where = f"--data-dir ./gpulayer-{made['id']} --api-port 0 --peer-port 0 --gateway-port 0 "
    return f"GPULAYER_JOIN_TOKEN={made['token']} gpulayer up {where}--join {shlex.quote(made['seed'])}"


@Help(examples={"List the tokens and keys.": "gpulayer token list"})
def token_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the API tokens, gateway keys and join tokens, without their secrets. A user sees only their own keys."""
    found = connection.client().tokens()
    if json:
        print_json(found)
        return
    rows = [
        Row(
            (
                token["id"],
                token["role"],
                _job_of(token),
                token.get("user") or "-",
                utc(token["created_at_utc"]),
                "; ".join(
                    filter(
                        None,
                        (
                            token["label"],
                            _validity_text(token),
                            _purpose_of(token),
                            limits_text(token),
                            _last_use(token),
                        ),
                    )
                ),
            )
        )
        for token in found
    ]
    print_table(("ID", "ROLE", "JOB", "USER", "CREATED", "LABEL"), rows, is_whole_elsewhere=True)
    if unbound := [token["id"] for token in found if token.get("opens_any_owner")]:
        note(f"note: unlike new keys, these open the service of any user who takes its name: {_some(unbound)}")


def _job_of(token: ListedToken) -> str:
    if scope := token.get("scope"):
        return f"({scope.replace('_', ' ')})"
    every = "(own)" if token.get("own_services_only") else "(all)"
    return token.get("job") or (every if token["role"] == "invoke" else "-")


def _purpose_of(token: ListedToken) -> str:
    if agent := token.get("agent"):
        return agent_text(agent)
    return "management key" if token.get("manages") else ""


def _last_use(token: ListedToken) -> str:
    used_at_utc = token.get("last_used_at_utc")
    return f"last used {ago(used_at_utc)} ago" if used_at_utc else ""


def _validity_text(token: ListedToken) -> str:
    if suspender := token.get("suspended_by"):
        return "suspended by an admin" if suspender == "admin" else "suspended by its owner"
    if token.get("is_owner_barred"):
        return "refused while its owner has no access"
    if token["uses_left"] is None:
        is_lapsed = (token.get("lapses_at_utc") or math.inf) <= time.time()
        return "suspended until its owner signs in" if is_lapsed else _expiry(token["expires_at_utc"])
    uses = "1 use" if token["uses_left"] == 1 else f"{token['uses_left']} uses"
    whose = f"for node {token['node']}: " if token["node"] is not None else ""
    return f"{whose}{uses} left, {_expiry(token['expires_at_utc'])}"


def _expiry(at_utc: float | None) -> str:
    return "" if at_utc is None else f"{'until' if at_utc > time.time() else 'expired'} {utc(at_utc)}"


@Help(examples={"Show your role and your limits.": "gpulayer whoami"})
def whoami(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show your role, the name that owns your jobs and secrets, and what is left of your GPU-hours and limits."""
    client = connection.client()
    found = client.whoami()
    if json:
        # Only an agent's call waits for the leader, as the check of its token does anyway.
        left = {"agent": client.allowance()["agent"]} if found["role"] == "agent" else {}
        print_json({**found, **left})
        return
    how = "the local socket" if found["token"] is None else f"token {found['token']}"
    ends_at_utc = min(filter(None, (found["expires_at_utc"], found.get("access_ends_at_utc"))), default=None)
    print_line(f"{found['name']}, with the role {found['role']} through {how} {_expiry(ends_at_utc)}".strip())
    # A cluster without a leader cannot answer.
    with suppress(GpulayerError):
        for line in allowance_lines(client.allowance(), lambda: _saved_authority(client)):
            print_line(line)


def _saved_authority(client: Client) -> str:
    return ModelAccess("", authority=client.ca_pem()).save_authority()


@Help(
    examples={
        "Limit a key's requests per minute.": "gpulayer token update t-4c1d2e3f --rpm 60",
        "Give it a budget of tokens.": "gpulayer token update t-4c1d2e3f --budget 2M/day",
        "Let an agent go on.": "gpulayer token update t-7a8b9c0d --gpu-hours 60 --for 10h",
    }
)
def token_update(
    token_id: str,
    /,
    *,
    label: str | None = None,
    gpu_hours: float | None = None,
    lasts: Annotated[str | None, Parameter(name="--for")] = None,
    limits: LimitOptions = NO_LIMITS,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Change the label or some limits of a gateway key, or extend an agent's token.

    Parameters
    ----------
    token_id
        The id from `gpulayer token list`.
    label
        A new description for gpulayer token list.
    gpu_hours
        For your agent's token: a higher budget. It is the total, including the GPU-hours that are used.
    lasts
        For your agent's token: how long it is valid from now on, at most 7d.
    """
    given = limits.given()
    if gpu_hours is not None or lasts is not None:
        if given or label is not None:
            message = "--gpu-hours and --for are for an agent's token, and the other options for a key"
            raise InvalidRequest(message, hint="remove those that do not apply")
        _extend_agent(connection.client(), token_id, gpu_hours, lasts, json=json)
        return
    if not given and label is None:
        hint = "add --label, or a limit such as --rpm 60; for an agent's token, add --gpu-hours or --for"
        raise InvalidRequest("nothing to change", hint=hint)
    changed = connection.client().update_token(token_id, label=label, **given)
    print_json(changed) if json else note(f"key {token_id}: {limits_text(changed) or 'no limits'}")
    for text in () if json else changed.get("notes", ()):
        note(f"note: {text}")


def _extend_agent(client: Client, token_id: str, gpu_hours: float | None, lasts: str | None, *, json: bool) -> None:
    lasts_seconds = None if lasts is None else parse_duration(lasts, "--for")
    _reject_secret(token_id, "changed")
    _refuse_inside_job(client, "extend")
    token = client.extend_token(token_id, gpu_hours=gpu_hours, lasts_seconds=lasts_seconds)
    if json:
        print_json(token)
        return
    note(f"the agent's token {token_id}: {_expiry(token['expires_at_utc'])}; {_purpose_of(token)}")
    for text in token.get("notes", ()):
        note(f"note: {text}")


@Help(examples={"Stop a script that has run away.": "gpulayer token suspend t-4c1d2e3f"})
def token_suspend(token_id: _KeyId, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Refuse a gateway key until it is restored, and end its open requests."""
    key = connection.client().suspend_key(token_id)
    print_json(key) if json else note(f"suspended key {token_id}; undo that with: gpulayer token restore {token_id}")
    for text in () if json else key.get("notes", ()):
        note(f"note: {text}")


@Help(examples={"Let that script work again.": "gpulayer token restore t-4c1d2e3f"})
def token_restore(token_id: _KeyId, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Accept a suspended gateway key again. Only an admin can undo an admin's suspension."""
    key = connection.client().restore_key(token_id)
    print_json(key) if json else note(f"restored key {token_id}: {_validity_text(key) or 'it works again'}")


@Help(
    examples={
        "Revoke one token.": "gpulayer token revoke t-4c1d2e3f",
        "Revoke all tokens and keys of a user.": "gpulayer token revoke --user alice",
    },
    arguments="[TOKEN_ID]",
)
def token_revoke(token_id: str | None = None, /, *, user: str | None = None, connection: Connection = LOCAL) -> None:
    """Revoke a token. Other nodes stop accepting it within seconds.

    Parameters
    ----------
    token_id
        The id from `gpulayer token list`.
    user
        Instead of an id: revoke all tokens and keys of this user. Their jobs keep running, but an agent's stop.
    """
    if (token_id is None) == (user is None):
        raise InvalidRequest("give either a token's id or --user", hint="gpulayer token list shows both")
    client = connection.client()
    if token_id is None:
        _revoke_all(client, user or "")
        return
    _reject_secret(token_id, "revoked")
    tokens = client.tokens()
    keys = [token for token in tokens if token.get("role") == "invoke"]
    is_key = any(key["id"] == token_id for key in keys)
    client.revoke_token(token_id)
    if is_key:
        note(f"revoked key {token_id}; a gateway that is cut off accepts it until its daemon reaches a leader")
        return
    if any(token["id"] == token_id and token["role"] == "agent" for token in tokens):
        note(f"revoked the agent's token {token_id}; its jobs are being stopped, and their results stay")
        return
    alone = format_duration(APPROVED_SECONDS_ALONE)
    note(
        f"revoked token {token_id}: it can no longer join or change anything, and stops working for reads within "
        f"{format_duration(APPROVED_SECONDS)} ({alone} on a node that cannot reach the leader)"
    )
    holder = next((token.get("user") for token in tokens if token["id"] == token_id), None)
    valid = (key for key in keys if (key.get("expires_at_utc") or math.inf) > time.time())
    if holder and (count := sum(key.get("user") == holder for key in valid)):
        command = f"gpulayer token revoke --user {shlex.quote(holder)}"
        note(f"note: {holder} still has {counted(count, 'key')}; to end all of their tokens and keys: {command}")


def _revoke_all(client: Client, user: str) -> None:
    """The second round finds the keys that the user created meanwhile. The caller's own token goes last."""
    own = client.whoami().get("token")
    revoked = list[str]()
    for is_last in (False, True):
        ids = [each["id"] for each in client.tokens() if each.get("user") == user]
        for id in sorted((each for each in ids if is_last or each != own), key=lambda each: each == own):
            with suppress(NotFound):  # an agent's token has ended with the login that made it
                client.revoke_token(id)
            revoked.append(id)
    if not revoked:
        raise NotFound(f"{user} has no tokens", hint="gpulayer token list shows the users")
    note(f"revoked {counted(len(revoked), 'token')} of {user}; gpulayer job cancel --owner {user} ends their jobs")
    with suppress(GpulayerError):  # only an admin may ask, and the caller's own token may be among the revoked ones
        notebook = client.person(user).get("notebook")
        if notebook is not None and notebook["gpus"]:
            command = f"gpulayer job scale {notebook['name']} 0"
            note(f"note: to free the GPUs of {notebook['name']} and keep its files: {command}")
