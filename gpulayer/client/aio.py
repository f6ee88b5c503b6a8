"""The async client, for trio and asyncio: the methods of the blocking client, to be awaited.

    async with aio.connect() as client:
        job = await client.submit(service(["python", "serve.py"], replicas=2))
        print(await job.endpoints(wait=120))
        async for line in job.logs(follow=True):
            print(line)

Streams are async generators. One that is abandoned keeps its connection until it is closed (`contextlib.aclosing`), its
client is closed (`async with`), or it is garbage-collected.

sync.py is generated from this file: after a change, run `python -m tests.house.regenerate`. Most methods only bind a
*call*, which is a request as a value (calls.py). Those that upload files or open a session run blocking code through
aio_base.py, whose twin is sync_base.py. They import that code late, so that a command of the CLI starts quickly.
"""

import os
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing
from functools import partial, wraps
from typing import Any, Concatenate, Literal, overload
lazy from datetime import datetime

import anyio
import anyio.to_thread
from msgspec.structs import replace

from gpulayer.client.aio_base import ClientBase
from gpulayer.client.connecting.aio_transport import AsyncTransport
from gpulayer.client.connecting.discovery import find_address
from gpulayer.client.connecting.http_common import READY_SECONDS_MAX, given_or_variable
from gpulayer.client.methods import (
    admin_calls,
    calls,
    cluster_calls,
    inference_calls,
    job_calls,
    model_calls,
    notebook_calls,
    people_calls,
    ranking,
    route_calls,
    waits,
)
from gpulayer.client.methods.calls import Call, Feed
from gpulayer.client.methods.exec_result import ExecResult
from gpulayer.client.methods.model_calls import ModelRequest
from gpulayer.client.methods.waits import UntilEnded, UntilReady, forgotten, seconds_at_most, seconds_to_wait
from gpulayer.model.errors import Refused, Unreachable, WaitTimeout
from gpulayer.model.jobs.run.origin import NEEDS_ORIGIN
lazy from gpulayer.client.connecting.session import Session
lazy from gpulayer.client.methods.hands_on import collect, copy_from, copy_to, execute
lazy from gpulayer.client.requests import JobRequest
lazy from gpulayer.client.run.code_diff import code_diff
lazy from gpulayer.client.run.origin import require_run, run_here
lazy from gpulayer.client.run.release_as_submitted import release_as_submitted
lazy from gpulayer.client.run.run_again import Choices, rerun_with_warnings
lazy from gpulayer.client.transfers.bundle_upload import with_bundle
lazy from gpulayer.client.transfers.loaded_directories import load
lazy from gpulayer.client.transfers.saved_directories import Service, save
lazy from gpulayer.client.transfers.stored_spec import stored_spec
lazy from gpulayer.client.transfers.transfer import Opener
lazy from gpulayer.client.transfers.weight_upload import with_weights
lazy from gpulayer.model.jobs.replicas.session import Collected, Copied, CopyProgress, LoadedDirectory, SavedDirectory
lazy from gpulayer.wire.api.jobs import JobJson, JobStatusJson
lazy from gpulayer.wire.api.responses.code_diff import CodeDiffJson
lazy from gpulayer.wire.api.responses.job_actions import CancelledJson, HeldJson, RerunJobJson, SubmittedJson
lazy from gpulayer.wire.api.responses.reported_results import ResultRowJson
lazy from gpulayer.wire.api.responses.specification import Specification

__all__ = ["Client", "Job", "connect"]


def connect(url: str | None = None, token: str | None = None, data_dir: str | os.PathLike[str] | None = None) -> Client:
    """Return a client of a daemon. Nothing is sent yet.

    The daemon is the one at `url`, else at $GPULAYER_URL, else this user's on this host (`data_dir` or
    $GPULAYER_DATA_DIR selects among several), else one of the only cluster that this user is logged in to.

    `url` is `unix:///path`, `http://127.0.0.1:7450`, or `https://HOST:7450` of a cluster that `gpulayer login` knows or
    whose CA is in $GPULAYER_CA_FILE. http and https need a `token` (default: $GPULAYER_TOKEN, or the login's).
    At a unix socket, a token takes the place of the account's rights.

    Raises InvalidRequest for an invalid URL or for http to another host, and PermissionDenied for an unknown cluster.
    """
    address = find_address(url, data_dir, os.environ)
    return Client(AsyncTransport(address, given_or_variable(token)))


def _method[**P, T](
    build: Callable[Concatenate[Any, P], Call[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Turn a function that builds a request into a method that sends it."""

    @wraps(build)
    async def method(self: Client | Job, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._call(build(self, *args, **kwargs))

    return method


def _stream[**P, T](build: Callable[Concatenate[Any, P], Feed[T]]) -> Callable[Concatenate[Any, P], AsyncGenerator[T]]:
    """Turn a function that builds a streaming request into a method that returns a generator."""

    @wraps(build)
    def method(self: Client | Job, /, *args: P.args, **kwargs: P.kwargs) -> AsyncGenerator[T]:
        return self._follow(build(self, *args, **kwargs))

    return method


class Client(ClientBase):
    """A client of one cluster, from `connect()`. Only its streams keep connections open, and tasks may share it."""

    def __repr__(self) -> str:
        return f"<aio.Client {self.url}>"

    @property
    def url(self) -> str:
        """The daemon's URL, in the form that `connect(url=…)` takes."""
        return str(self._transport.address)

    @property
    def is_local(self) -> bool:
        """Whether the daemon sees the same files as this program: true for a Unix socket."""
        return self._transport.address.is_local

    dry_run = _method(cluster_calls.dry_run)
    newest_jobs = _method(cluster_calls.newest_jobs)
    prune = _method(cluster_calls.prune)
    status = _method(cluster_calls.status)
    resources = _method(cluster_calls.resources)
    prometheus_targets = _method(cluster_calls.prometheus_targets)
    fits = _method(cluster_calls.fits)
    usage = _method(cluster_calls.usage)
    audit = _method(cluster_calls.audit)
    check_connectivity = _method(cluster_calls.check_connectivity)
    events = _stream(cluster_calls.events)
    whoami = _method(cluster_calls.whoami)
    ca_pem = _method(cluster_calls.ca_pem)
    overview = _method(cluster_calls.overview)
    follow_overview = _stream(cluster_calls.follow_overview)
    nodes = _method(cluster_calls.nodes)
    node = _method(cluster_calls.node)
    node_series = _method(cluster_calls.node_series)
    cordon = _method(cluster_calls.cordon)
    start_services = _method(cluster_calls.start_services)
    uncordon = _method(cluster_calls.uncordon)
    block = _method(cluster_calls.block)
    unblock = _method(cluster_calls.unblock)
    drain = _method(cluster_calls.drain)
    drained = _method(cluster_calls.drained)
    remove_node = _method(cluster_calls.remove_node)
    leave = _stream(cluster_calls.leave)
    tokens = _method(cluster_calls.tokens)
    create_token = _method(cluster_calls.create_token)
    create_join_token = _method(cluster_calls.create_join_token)
    revoke_token = _method(cluster_calls.revoke_token)
    weights = _method(model_calls.weights)
    pull_weights = _method(model_calls.pull_weights)
    remove_weights = _method(model_calls.remove_weights)
    plan_model = _method(model_calls.plan_model)
    update_token = _method(inference_calls.update_token)
    extend_token = _method(inference_calls.extend_token)
    allowance = _method(inference_calls.allowance)
    token_usage = _method(inference_calls.token_usage)
    recent_requests = _method(inference_calls.recent_requests)
    routes = _method(route_calls.routes)
    set_route = _method(route_calls.set_route)
    update_route = _method(route_calls.update_route)
    remove_route = _method(route_calls.remove_route)
    schedule = _method(admin_calls.schedule)
    schedules = _method(admin_calls.schedules)
    pause_schedule = _method(admin_calls.pause_schedule)
    resume_schedule = _method(admin_calls.resume_schedule)
    run_schedule = _method(admin_calls.run_schedule)
    remove_schedule = _method(admin_calls.remove_schedule)
    destinations = _method(admin_calls.destinations)
    set_destination = _method(admin_calls.set_destination)
    test_destination = _method(admin_calls.test_destination)
    remove_destination = _method(admin_calls.remove_destination)
    notebook = _method(notebook_calls.notebook)
    start_notebook = _method(notebook_calls.start_notebook)
    notebook_link = _method(notebook_calls.notebook_link)
    sign_in_settings = _method(people_calls.sign_in_settings)
    set_sign_in = _method(people_calls.set_sign_in)
    remove_sign_in = _method(people_calls.remove_sign_in)
    people = _method(people_calls.people)
    everyone = _method(people_calls.everyone)
    person = _method(people_calls.person)
    extend_person = _method(people_calls.extend_person)
    set_end_date = _method(people_calls.set_end_date)
    suspend_person = _method(people_calls.suspend_person)
    suspend_key = _method(people_calls.suspend_key)
    restore_key = _method(people_calls.restore_key)
    remove_person = _method(people_calls.remove_person)
    restore_person = _method(people_calls.restore_person)
    link_person = _method(people_calls.link_person)
    export = _method(admin_calls.export)
    apply = _method(admin_calls.apply)
    policy = _method(cluster_calls.policy)
    set_policy = _method(cluster_calls.set_policy)
    teams = _method(people_calls.teams)
    set_team = _method(people_calls.set_team)
    remove_team = _method(people_calls.remove_team)
    quotas = _method(cluster_calls.quotas)
    set_quota = _method(cluster_calls.set_quota)
    remove_quota = _method(cluster_calls.remove_quota)
    secrets = _method(cluster_calls.secrets)
    set_secret = _method(cluster_calls.set_secret)
    remove_secret = _method(cluster_calls.remove_secret)
    cluster = _method(cluster_calls.cluster)
    recover = _method(cluster_calls.recover)
    backup = _method(cluster_calls.backup)
    rotate_keys = _method(cluster_calls.rotate_keys)
    rotate_ca = _method(cluster_calls.rotate_ca)
    whole_backup = _stream(cluster_calls.whole_backup)

    async def submit(
        self,
        request: JobRequest | ModelRequest,
        idempotency_key: str | None = None,
        *,
        begin: datetime | str | None = None,
    ) -> Job:
        """Submit a job, and return its handle once the cluster has committed it.

        A submit that was sent and gets no response is retried for six seconds. Submits with the same `idempotency_key`
        within 24 hours create one job; by default each call has its own key. Raises Refused if the name is in use or
        the key was used for another job. Warns with gl.JobWaits if the job cannot start without a person's action.

        With `begin`, such as "22:00" or "+2h", the job stays out of the queue until then. A model that is already
        served keeps its service, which is updated at once if it differs.
        """
        given = request
        if isinstance(request, ModelRequest):
            plan = await self.plan_model(replace(request, will_submit=True))
            request = request.job(plan)
            if service := plan.get("service"):
                job = Job(self, service["id"], service["name"])
                if (arguments := model_calls.update_for(service, request)) is not None:
                    await job.update(**arguments)
                return job
        with model_calls.hinting_at_update(given):
            response = await self.submit_document(request, idempotency_key, begin=begin)
        calls.warn_if_blocked(response)
        return Job(self, response["id"], response["name"])

    async def submit_document(
        self, request: JobRequest, idempotency_key: str | None = None, *, begin: datetime | str | None = None
    ) -> SubmittedJson:
        """Submit as `submit` does, and return the API's response: `id`, `name`, `revision`, `replayed`, `warning`."""
        call = await self._uploaded(calls.submit(request, idempotency_key, begin))
        retries = calls.SubmitRetries()
        while True:
            try:
                return await self._call(call)
            except Unreachable as error:
                pause_seconds = retries.pause_after(error)
            await anyio.sleep(pause_seconds)

    async def run(
        self,
        request: JobRequest,
        *,
        begin: datetime | str | None = None,
        snapshot: bool | None = None,
        private_copy: bool = False,
        links: str | Sequence[str] = (),
        outputs: str | Sequence[str] = (),
        same_code: bool = False,
        copy_outputs: str | Sequence[str] = (),
        current_code: bool = False,
        resume: bool = False,
    ) -> Job:
        """Queue a batch job with this process's directory, variables and account, as `gpulayer run --detach` does.

        It gets the `gpus` that the request names, and its `checkpoint` stays in place. Raises Refused if no node sees
        the directory, or if the job would run under another account.

        With `snapshot`, it runs in a copy of the project. By default, the project's pyproject.toml decides that.
        `private_copy`, `links` and `outputs` add to what that file declares, and each of them asks for a snapshot.
        `copy_outputs` are outputs of the project, of which the job gets a copy, so that it can resume from them.
        With `same_code`, it has the frozen code of the job in its `after`. Otherwise, other code raises a UserWarning.

        Without a snapshot, an edit of its code holds the job, unless you give `current_code`. With `resume`, it may
        continue from the saves that another experiment has left in its `checkpoint`.
        """
        response = await anyio.to_thread.run_sync(
            run_here,
            self._transport.blocking(),
            request,
            begin,
            self.on_upload,
            snapshot,
            private_copy,
            links,
            outputs,
            same_code,
            copy_outputs,
            current_code,
            resume,
        )
        calls.warn_if_blocked(response)
        return Job(self, response["id"], response["name"])

    async def spec_of(self, request: JobRequest, *, upload: bool = True) -> Specification:
        """Return a job's `spec` for `apply`, with the digests of its local files. `upload` also stores them."""
        return await self._run_upload(
            lambda transport, check: stored_spec(request, transport, self.on_upload, check, sends=upload)
        )

    async def jobs(
        self,
        state: Literal["live", "ended", "all"] = "live",
        stale: bool = False,
        *,
        mine: bool = False,
        owner: str | None = None,
        names: str | Iterable[str] | None = None,
        since: float | None = None,
        directory: str | os.PathLike[str] | None = None,
    ) -> list[JobJson]:
        """Return a summary of each job, newest first. `stale` reads the node's own log, also without a leader.

        `mine` selects the jobs of this client, and `owner` those of somebody else. `names` are patterns such as "lr-*",
        which without `owner` match only your own jobs. `since` is the earliest time of a submit, in UTC seconds.
        `directory` selects the jobs that were started in it or below it, with `run` or a `workdir`.
        """
        query = cluster_calls.job_filter(state, stale, mine, owner, names, since, directory)
        found, cursor = await self._call(cluster_calls.jobs_page(query, None))
        while cursor:
            page, cursor = await self._call(cluster_calls.jobs_page(query, cursor))
            found += page
        return found

    async def results(
        self,
        sort: str | None = None,
        *,
        descending: bool = False,
        state: Literal["live", "ended", "all"] = "all",
        stale: bool = False,
        mine: bool = False,
        owner: str | None = None,
        names: str | Iterable[str] | None = None,
        since: float | None = None,
        directory: str | os.PathLike[str] | None = None,
    ) -> list[ResultRowJson]:
        """Return a row for each batch job and task: its `result`, `command_line`, `commit`, `gpu_hours` and more.

        The rows are ranked by the value `sort` of their results, lowest first, or else are newest first. Raises
        NotFound if no row has a number for `sort`. The other arguments select jobs as in `jobs`.
        """
        query = cluster_calls.job_filter(state, stale, mine, owner, names, since, directory)
        rows, cursor = await self._call(ranking.results_page(query, None))
        while cursor:
            page, cursor = await self._call(ranking.results_page(query, cursor))
            rows += page
        return ranking.ranked(rows, sort, descending=descending)

    async def wait_any(self, jobs: Iterable[Job], timeout: float | None = None) -> Job:  # noqa: ASYNC109
        """Return the job that ends first, at once if one has ended. Raises WaitTimeout after `timeout` seconds."""
        by_id = {job.id: job for job in jobs}
        try:
            async with aclosing(self._follow(job_calls.first_end(by_id.values(), timeout))) as ends:
                async for news in ends:
                    if news["ended"] is not None:
                        return by_id[news["ended"]["id"]]
        except WaitTimeout:
            raise waits.none_has_ended(timeout) from None
        raise waits.forgotten(min(job.name for job in by_id.values()))

    async def cancel_jobs(
        self, owner: str, *, force: bool = False, progress: Callable[[int, int], None] | None = None
    ) -> list[CancelledJson]:
        """Cancel every live job of an owner, newest first, and return the `id`, `name` and `state` of each.

        `progress` is called now and then with the number of jobs that are cancelled, and of all. Schedules are not
        paused.
        """
        found: list[CancelledJson] = []
        cursor = None
        while True:
            page = await self._call(cluster_calls.cancel_page(owner, force, cursor))
            found += page["jobs"]
            if progress is not None:
                progress(len(found), len(found) + page["remaining"])
            if (cursor := page["next"]) is None:
                return found

    async def job(self, name: str) -> Job:
        """Return a job by name, id or unique prefix, or the live service of a model such as "Qwen/Qwen3-8B".

        Raises NotFound, or InvalidRequest for an ambiguous prefix. If only the ended jobs of several other owners have
        the name, you get the newest one to read, and a change such as `keep` raises InvalidRequest.
        """
        if calls.is_model_name(name):
            name = await self._call(model_calls.job_of_model(name))
        found = await self._call(calls.find_job(name))
        job = Job(self, found["id"], found["name"])
        job._name_clash = calls.name_clash_of(found, name)
        return job

    async def ready(self) -> bool:
        """Return whether a daemon is serving. Never raises Unreachable."""
        try:
            await self._probe(calls.ready(), READY_SECONDS_MAX)
        except Unreachable:
            return False
        return True

    async def daemon_pid(self) -> int | None:
        """Return the daemon's pid, or None if it is reached over TCP."""
        return await self._transport.peer_pid()

    async def _call[T](self, call: Call[T]) -> T:
        return await self._transport.call(await self._uploaded(call))

    async def _uploaded[T](self, call: Call[T]) -> Call[T]:
        """Upload the local weights and the bundle of a call, and return the call that refers to the uploads."""
        if call.local_weights:
            call = await self._run_upload(lambda transport, check: with_weights(call, transport, self.on_upload, check))
        if call.bundle is None:
            return call
        return await self._run_upload(lambda transport, check: with_bundle(call, transport, self.on_upload, check))


class Job:
    """A handle on one job. It caches nothing: every method sends a request."""

    def __init__(self, client: Client, job_id: str, name: str) -> None:
        self.id = job_id
        self.name = name
        self._client = client
        self._name_clash: str | None = None

    def __repr__(self) -> str:
        return f"<aio.Job {self.name} {self.id}>"

    status = _method(job_calls.status)
    result = _method(job_calls.result)
    spec = _method(job_calls.spec)
    series = _method(job_calls.series)
    explain = _method(job_calls.explain)
    history = _method(job_calls.history)
    endpoint_documents = _method(job_calls.endpoint_documents)
    url = _method(job_calls.url)
    url_document = _method(job_calls.url_document)
    watch = _stream(job_calls.watch)
    watch_endpoints = _stream(job_calls.watch_endpoints)
    events = _stream(job_calls.events)
    logs = _stream(job_calls.logs)
    restart = _method(job_calls.restart)
    hold = _method(job_calls.hold)
    accept_weights = _method(job_calls.accept_weights)
    move = _method(job_calls.move)
    release = _method(job_calls.release)
    keep = _method(job_calls.keep)
    directories = _method(job_calls.directories)
    discard_directory = _method(job_calls.discard_directory)
    restore_directory = _method(job_calls.restore_directory)
    scale = _method(job_calls.scale)
    stop = _method(job_calls.stop)
    update = _method(job_calls.update)
    promote = _method(job_calls.promote)
    canary = _method(job_calls.canary)
    rollback = _method(job_calls.rollback)
    give = _method(job_calls.give)

    async def endpoints(self, wait: float | bool | None = None) -> list[str]:
        """Return `host:port` of each ready replica, by index.

        With `wait` (seconds, or True for no limit), return once every replica is ready. Raises WaitTimeout after that
        time, and JobEnded if the job ends first.
        """
        seconds = seconds_to_wait(wait)
        if seconds is None:
            return await self._call(job_calls.endpoints(self))
        until = UntilReady(self.name, seconds)
        return await self._watch_until(until, until.endpoints, seconds)

    async def wait(self, timeout: float | None = None) -> JobStatusJson:  # noqa: ASYNC109  (its error has the reason)
        """Return the last status once the job has ended in any way. Raises WaitTimeout after `timeout` seconds."""
        until = UntilEnded(self.name, seconds_at_most(timeout))
        return await self._watch_until(until, lambda status: status if until.is_over(status) else None, timeout)

    @overload
    async def cancel(self, wait: Literal[False] = False, *, force: bool = False) -> CancelledJson: ...
    @overload
    async def cancel(self, wait: float, *, force: bool = False) -> JobStatusJson: ...
    async def cancel(self, wait: float | bool = False, *, force: bool = False) -> CancelledJson | JobStatusJson:
        """Stop every replica. Raises Refused if the job has already ended.

        With `wait` (seconds, or True for no limit), return the job's last status once none of its processes is left.
        `force` kills the processes at once, also if the job is already stopping.
        """
        seconds = seconds_to_wait(wait)
        response = await self._call(job_calls.cancel(self, force))
        return response if seconds is None else await self.wait(seconds)

    async def rerun(
        self,
        failed: bool = False,
        *,
        bundle: str | os.PathLike[str] | None = None,
        resume: bool = False,
        recorded_variables: bool = False,
        current_code: bool = False,
        command: Sequence[str | os.PathLike[str]] | None = None,
        task: int | None = None,
        **resources: Any,
    ) -> Job:
        """Submit this ended job again, and return the new job. Raises Refused if it has not ended.

        With `failed`, an array runs only the tasks that did not succeed. `bundle` is a directory with new code.
        With `resume`, those tasks, or the job's replicas, start with their checkpoints. Raises Refused if one is gone.
        A stateful service starts with its files.
        `resources` replace `gpus`, `gpu_model`, `gpu_memory`, `memory`, `memory_limit` or `timeout_seconds`.

        A job from `run` gets this process's variables, or with `recorded_variables` those of this job. A snapshot has
        both its variables and its code again, unless you give `current_code`. A difference raises a UserWarning.

        `command` replaces the command, and `task` repeats only that task of an array. The new job then has a name and
        a directory of its own.
        """
        response = await self.rerun_document(
            failed,
            bundle=bundle,
            resume=resume,
            recorded_variables=recorded_variables,
            current_code=current_code,
            command=command,
            task=task,
            **resources,
        )
        calls.warn_if_blocked(response)
        return Job(self._client, response["id"], response["name"])

    async def rerun_document(
        self,
        /,
        failed: bool = False,
        *,
        bundle: str | os.PathLike[str] | None = None,
        resume: bool = False,
        recorded_variables: bool = False,
        current_code: bool = False,
        command: Sequence[str | os.PathLike[str]] | None = None,
        task: int | None = None,
        **resources: Any,
    ) -> RerunJobJson:
        """Rerun as `rerun` does, and return the API's response: `id`, `name`, `rerun_of`, `tasks`, `warning`."""
        call = job_calls.rerun_document(
            self, failed, bundle=bundle, resume=resume, command=command, task=task, **resources
        )
        if recorded_variables or current_code:
            require_run(await self.status())
        try:
            return await self._call(call)
        except Refused as error:
            if error.code != NEEDS_ORIGIN:
                raise
        choices = Choices(recorded_variables, current_code)
        transport = self._client._transport.blocking()
        return await anyio.to_thread.run_sync(rerun_with_warnings, transport, call, self.id, choices)

    async def release_as_submitted(self) -> HeldJson:
        """Run the submitted code of a job that is held for an edit, in a snapshot. Its followers move too."""
        return await anyio.to_thread.run_sync(release_as_submitted, self._client._transport.blocking(), self.id)

    async def diff(self, other: Job | str | None = None) -> CodeDiffJson:
        """Return the frozen code of this job from `run`, as a `patch` against its commit or the `other` job's code.

        Raises Refused if the job has no snapshot on this machine. `not_included` and `lost` name what the patch lacks.
        """
        name = other.id if isinstance(other, Job) else other
        return await anyio.to_thread.run_sync(code_diff, self._client._transport.blocking(), self.id, name)

    async def exec(
        self,
        command: Sequence[str | os.PathLike[str]],
        *,
        replica: int | None = None,
        input: bytes | str = b"",
        timeout: float | None = None,  # noqa: ASYNC109  (as in the blocking client)
    ) -> ExecResult:
        """Run a command in a replica's directory, environment and cgroup, and return its exit code and output.

        `replica` defaults to the lowest index. Raises Refused if the command cannot be executed or the replica ends
        first, and WaitTimeout after `timeout` seconds, which also stops the command.
        """
        return await self._run_sessions(lambda opener: execute(opener, command, replica, input, timeout))

    async def copy_from(
        self,
        path: str | os.PathLike[str],
        destination: str | os.PathLike[str] = ".",
        *,
        replica: int | None = None,
        attempt: int | None = None,
        exclude: str | Iterable[str] = (),
        overwrite: bool = False,
        on_transfer: Callable[[CopyProgress], None] | None = None,
    ) -> Copied:
        """Copy a file or directory from a replica's working directory, also after the job has ended.

        If `destination` is a directory, the copy goes into it. The keyword arguments are the options of `job cp`.
        Returns the number of `files` and `bytes`, and the `skipped` paths. The destination `"-"` is standard output.

        An interrupted copy continues, also in a later call. `on_transfer` gets the progress several times a second.
        """
        return await self._run_sessions(
            lambda opener: copy_from(opener, path, destination, replica, attempt, exclude, overwrite, on_transfer)
        )

    async def collect(
        self,
        path: str | os.PathLike[str],
        destination: str | os.PathLike[str] = ".",
        *,
        exclude: str | Iterable[str] = (),
        overwrite: bool = False,
        on_progress: Callable[[int, int], None] | None = None,
        on_transfer: Callable[[CopyProgress], None] | None = None,
    ) -> Collected:
        """Copy a file or directory of every task into `destination/INDEX/`, from its newest successful attempt.

        Earlier runs of an array count too. Tasks that an earlier call has copied are skipped. Check `missing` in the
        result: it lists the tasks that could not be copied. `on_progress` gets the numbers of done and of all tasks.
        """
        return await self._run_sessions(
            lambda opener: collect(opener, path, destination, exclude, overwrite, on_progress, on_transfer)
        )

    async def copy_to(
        self,
        source: str | os.PathLike[str],
        path: str | os.PathLike[str] = ".",
        *,
        replica: int | None = None,
        exclude: str | Iterable[str] = (),
        on_transfer: Callable[[CopyProgress], None] | None = None,
    ) -> Copied:
        """Copy a local file or directory to a replica's working directory. The result is that of `copy_from`."""
        return await self._run_sessions(lambda opener: copy_to(opener, source, path, replica, exclude, on_transfer))

    async def save_directory(
        self,
        file: str | os.PathLike[str],
        *,
        replica: int | None = None,
        stop: bool = False,
        on_transfer: Callable[[CopyProgress], None] | None = None,
    ) -> SavedDirectory:
        """Write a replica's whole directory, as it is at one moment, to a tar archive.

        A running replica is paused while its node copies the files. Raises Refused if that is not possible. With
        `stop`, the replica is stopped instead, until the archive is complete.
        """
        return await self._run_sessions(lambda opener: save(self._service(opener), file, replica, stop, on_transfer))

    async def load_directory(
        self,
        file: str | os.PathLike[str] | None = None,
        *,
        from_job: str | None = None,
        from_replica: int | None = None,
        replica: int | None = None,
        on_transfer: Callable[[CopyProgress], None] | None = None,
    ) -> LoadedDirectory:
        """Replace a stateful replica's directory by a tar archive, or by the directory of the ended job `from_job`.

        The files are copied and verified before the replica is stopped. This returns once its restart is requested.
        Its present directory is left behind, and the source stays as it is.
        """
        open_path = partial(Session, self._client._transport.blocking())
        return await self._run_sessions(
            lambda opener: load(self._service(opener), open_path, file, from_job, from_replica, replica, on_transfer)
        )

    def _service(self, opener: Opener) -> Service:
        """Return the blocking ways to this job, for use in `_run_sessions`."""
        transport = self._client._transport.blocking()

        def call[T](request: Call[T]) -> T:
            calls.refuse_guessed_change(request, self._name_clash)
            return transport.call(request)

        return Service(self, call, opener)

    async def _run_sessions[T](self, work: Callable[[Opener], T]) -> T:
        return await self._client._run_sessions(self.id, work)

    async def _watch_until[T](
        self, until: UntilReady | UntilEnded, result_of: Callable[[JobStatusJson], T | None], seconds: float | None
    ) -> T:
        try:
            async with aclosing(self.watch(seconds)) as statuses:
                async for status in statuses:
                    if (result := result_of(status)) is not None:
                        return result
        except WaitTimeout:
            raise until.timeout() from None
        raise forgotten(self.name)

    async def _call[T](self, call: Call[T]) -> T:
        calls.refuse_guessed_change(call, self._name_clash)
        return await self._client._call(call)

    def _follow[T](self, feed: Feed[T]) -> AsyncGenerator[T]:
        return self._client._follow(feed)
