"""Give this node's jobs with `--uses` their way to the gateway: loopback ports, and keys for their models.

Running jobs have both in their variables, so the next daemon must find them in a file. They last until no job needs
them. One port serves the models of all jobs. Each job has another port for each service that it uses.
"""

import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, ClassVar

import msgspec
import trio
from msgspec.structs import replace

from gpulayer.core.gateway.job_keys import calling_jobs, digest_of, keys_of_jobs, rights_of, secret_of, templates_of
from gpulayer.core.gateway.used_ports import destination_of, port_name, wanted_ports
from gpulayer.core.replica.messages import Order
from gpulayer.files.atomic import atomic_write
from gpulayer.gateway.listeners import listen
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.serving.gateway import Catalog
from gpulayer.wire import gateway as wire

FILE_NAME = "job-access.json"
SEED_BYTES = 32


class JobAccess(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("seed",)

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    seed: Annotated[bytes, msgspec.Meta(min_length=SEED_BYTES)]
    used_ports: dict[str, int] = msgspec.field(default_factory=dict)
    """By `port_name`."""
    uids: dict[JobId, frozenset[int]] = msgspec.field(default_factory=dict)
    """The accounts of each job's processes."""


class JobAccessStore:
    def __init__(self, data_dir: Path, uids_of: Callable[[JobId], Awaitable[set[int]]]) -> None:
        """`uids_of` returns the accounts under which a job's processes run now."""
        self._path = data_dir / FILE_NAME
        self._uids_of = uids_of
        self._new_uids: set[tuple[JobId, int]] = set()
        self.current: JobAccess | None = None
        self.problem = ""
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            self.current = msgspec.json.decode(self._path.read_bytes(), type=JobAccess)

    def admit(self, job: JobId, uid: int) -> None:
        """Let an account use a job's ports, from the next `update` on."""
        self._new_uids.add((job, uid))

    async def update(
        self, orders: Sequence[Order], strangers: Collection[tuple[int, int]], *, is_current: bool
    ) -> None:
        """Set `current` to what these assignments need, or else `problem`. Only current ones take anything away."""
        wanted = wanted_ports(orders)
        jobs = {name: order.assignment.replica.job for name, (order, _) in wanted.items()}
        if not wanted and not calling_jobs(orders):
            if is_current and self.current is not None:
                self.current = None
                with suppress(OSError):
                    await trio.to_thread.run_sync(self._path.unlink)
            return
        await self._admit_own_strangers(jobs, strangers)
        added = {(job, uid) for job, uid in self._new_uids if job in jobs.values()}
        try:
            with ExitStack() as reserved:
                access = self._extended(jobs, reserved)
                if is_current:
                    ports = {name: access.used_ports[name] for name in jobs}
                    uids = {job: access.uids[job] for job in set(jobs.values()) & access.uids.keys()}
                    access = replace(access, used_ports=ports, uids=uids)
                if access != self.current:
                    await trio.to_thread.run_sync(atomic_write, self._path, msgspec.json.encode(access))
        except OSError as error:
            self.problem = f"cannot write {self._path}: {error.strerror}"
        else:
            self.current = access
            self.problem = ""
            self._new_uids -= added

    async def _admit_own_strangers(self, jobs: dict[str, JobId], strangers: Collection[tuple[int, int]]) -> None:
        ports = {} if self.current is None else self.current.used_ports
        for name, job in jobs.items():
            if asking := {uid for port, uid in strangers if port == ports.get(name)}:
                for uid in asking & await self._uids_of(job):
                    self.admit(job, uid)

    def _extended(self, names: Iterable[str], reserved: ExitStack) -> JobAccess:
        """Add the missing ports and accounts. Raises OSError."""
        taken = () if self.current is None else (self.current.port, *self.current.used_ports.values())

        def free_port() -> int:
            port = int(reserved.enter_context(listen(LOOPBACK, 0)).getsockname()[1])
            return free_port() if port in taken else port  # a worker may not be listening there yet

        access = self.current or JobAccess(port=free_port(), seed=secrets.token_bytes(SEED_BYTES))
        ports = {name: free_port() for name in names if name not in access.used_ports}
        uids = dict(access.uids)
        for job, uid in self._new_uids:
            uids[job] = uids.get(job, frozenset()) | {uid}
        return replace(access, used_ports=access.used_ports | ports, uids=uids)

    def added_to(self, routes: wire.Routes, orders: Sequence[Order], catalog: Catalog) -> wire.Routes:
        if (access := self.current) is None:
            return routes
        templates = templates_of(catalog)
        ports = []
        for name, (order, used) in wanted_ports(orders).items():
            if name not in access.used_ports:
                continue
            rights = rights_of(order, templates)
            port = wire.UsedPort(
                port=access.used_ports[name],
                name=used.name,
                is_http=used.kind == "http",
                uids=access.uids.get(order.assignment.replica.job, frozenset()),
                service=destination_of(used, catalog, rights, time.time()) or JobId(""),
                key=rights,
                job=order.assignment.replica.job,
            )
            ports.append(port)
        keys = routes.keys + keys_of_jobs(access.seed, calling_jobs(orders), catalog)
        return replace(routes, keys=keys, job_port=access.port, used_ports=tuple(ports))

    def is_served(self, order: Order, uid: int, routes: wire.Routes, workers: Sequence[wire.WorkerStatus]) -> bool:
        """Return whether every worker that listens for jobs accepts this one."""
        workers = [status for status in workers if status.job_keys is not None]
        if self.current is None or not workers:
            return False
        job = order.assignment.replica.job
        # Between two tasks of an array, a worker may still report what it is about to lose. So ask the routes too.
        if order.spec.calls_models:
            digest = digest_of(self.current.seed, job)
            if not all(digest in (status.job_keys or ()) for status in workers):
                return False
            if all(key.digest != digest for key in routes.keys):
                return False
        needed = {(self.port_of(job, used), uid) for used in order.spec.used_services if used.has_port}
        given = {(each.port, uid) for each in routes.used_ports if uid in each.uids}
        return needed <= given and all(needed <= status.admitted for status in workers)

    def port_of(self, job: JobId, used: UsedService) -> int:
        """Return 0 if there is none."""
        return 0 if self.current is None else self.current.used_ports.get(port_name(job, used), 0)

    def port_and_key(self, job: JobId) -> tuple[int, str] | None:
        return None if self.current is None else (self.current.port, secret_of(self.current.seed, job))
