"""Run this node's gateway: keep its workers running, send them the routes, and pass their load on to the leader.

Workers start when the first service is exposed, or a route has a URL. Those of another version or configuration keep
serving until their successors are listening on the same port, and then finish their requests.

The *gateway* is the node's proxy for exposed services. Its *workers* are separate processes that outlive the daemon.
The leader publishes the *catalog* of services and keys. `_follow_routes` joins it with the node table into the
*routes*, which also say where each ready replica is. For example, a replica becomes ready on gpu2: gossip changes the
table, and each worker gets new routes. The workers' reports come back through `_receive`.

Worker 0 also has a port for other gateways. On it they ask the *chooser* to pick a replica, and open *tunnels* to
*closed* replicas, which accept no direct connections. An instance is *unlisted* once a worker sends it no more
requests.
"""

import errno
import math
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from time import perf_counter

import msgspec
import structlog
import trio

from gpulayer import __version__
from gpulayer.api.access.sign_in import origin_of_api
from gpulayer.api.components.changes import Changes
from gpulayer.core.cluster.commands import WarnJob
from gpulayer.core.gateway.catalog import routes_of, withdrawn_instances
from gpulayer.core.gateway.job_keys import templates_of
from gpulayer.core.gateway.recent_requests import worth_logging
from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.gateway.tunnels import members_of, own_runs
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.core.replica.messages import Order
from gpulayer.gateway.listeners import listen
from gpulayer.model.access.keys import UseUpdate
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.limits import PORTS_MAX
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.software import PORT_FILTER
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SPAWN_FAILED
from gpulayer.model.serving.gateway import Catalog, GatewayFacts
from gpulayer.model.serving.request_record import RequestRecord
from gpulayer.model.state.features import features_needed
from gpulayer.node.config import Config
from gpulayer.node.gateway.catalog_store import CatalogStore
from gpulayer.node.gateway.job_access import JobAccessStore
from gpulayer.node.gateway.request_log import RequestLog
from gpulayer.node.gateway.url_keys import opened_keys
from gpulayer.node.gateway.worker_process import DIRECTORY_NAME, WorkerProcess, found_in
from gpulayer.node.node_context import NodeContext
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.process.port_filter import UsedPorts
from gpulayer.runtime.watch import Watch
from gpulayer.system import outbound
from gpulayer.wire import gateway as wire
from gpulayer.wire.peer.messages import GatewayUnlisted, LoadReported, PeerFrame

log = structlog.get_logger()

# A node's state also changes with time alone.
POLL_SECONDS = 1.0
# Routes are computed for at most a tenth of the time, however often the cluster changes.
PAUSE_FACTOR = 9.0
# After a start, gossip needs this long to bring the other nodes' records.
SETTLE_SECONDS_MAX = 2.0
START_SECONDS_MAX = 10.0
RETRY_SECONDS = 2.0
# For a node that leaves: how long it waits for its workers, and when they start again if it is still there.
CLOSE_SECONDS_MAX, CLOSED_SECONDS = 3.0, 10.0
# How long `status` mentions a worker that hung.
WARNING_SECONDS = 600.0
# How long a job's start waits for its key and its ports.
ACCESS_SECONDS_MAX = 60.0
# A smaller range of service ports has none to spare for the chooser.
SPARE_PORT_FROM = 100


class Gateway:
    def __init__(
        self,
        config: Config,
        context: NodeContext,
        store: CatalogStore,
        traffic: TrafficTotals,
        *,
        table: Callable[[], Table],
        changes: Changes,
        on_facts: Callable[[GatewayFacts], None],
        uids_of: Callable[[JobId], Awaitable[set[int]]],
    ) -> None:
        """`changes` is notified whenever `table` may have changed."""
        self._config = config
        self._context = context
        self._store = store
        self._traffic = traffic
        self._requests = RequestLog(config.data_dir, traffic.recent, store.catalog.value.keys)
        self._table = table
        self._job_access = JobAccessStore(config.data_dir, uids_of)
        self._changes = changes
        self._on_facts = on_facts
        self._directory = config.data_dir / DIRECTORY_NAME
        self._settings = _settings(config)
        self._settings_json = msgspec.json.encode(self._settings)
        self._tunnel_settings = msgspec.structs.replace(self._settings, certificate=None)
        # A worker outlives its daemon, so it may still have a variable that has been removed since.
        unset = dict.fromkeys(outbound.VARIABLES, "")
        self._outbound = wire.OutboundSettings(env=unset | outbound.settings_of(dict(config.env)))
        self._routes: Watch[wire.Routes | None] = Watch(None)
        self._workers: list[WorkerProcess] = []
        self._workers_changed: Watch[int] = Watch(0)
        self._port = config.gateway.port
        self._problem = ""
        self._hung_at = self._closed_until = -math.inf
        self._inherited_ports: frozenset[int] = frozenset()
        self._facts = GatewayFacts()
        self._url_host = ""
        self._unlisted: frozenset[tuple[JobId, int, int]] = frozenset()
        self._withdrawn: frozenset[AttemptId] = frozenset()
        self._url_keys: dict[JobId, wire.UrlKey] = {}
        self._url_keys_from: tuple[object, ...] = ()

    async def run(self) -> None:
        """Run until cancelled. The workers keep running."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._store.run)
            nursery.start_soon(self._requests.run)
            for worker in found_in(self._directory):
                self._watch(nursery, worker)
            await self._wait_for_statuses()
            statuses = [worker.status for worker in self._workers if worker.status is not None]
            self._inherited_ports = frozenset(port for status in statuses for port in status.relayed_ports)
            if not self._workers:
                await self._store.catalog.wait_for(_needs_gateway)
            nursery.start_soon(self._follow_routes)
            while True:
                started_at = trio.current_time()
                await self._replace_workers(nursery)
                await trio.sleep_until(started_at + RETRY_SECONDS)
                await self._workers_changed.wait_for(lambda _: bool(self._missing_indexes()))
                while trio.current_time() < self._closed_until:  # noqa: ASYNC110  # a deadline, which may be extended
                    await trio.sleep_until(self._closed_until)

    async def close_for_now(self) -> None:
        """Retire the workers, so that the leader gets their last token counts while this node is still a member."""
        self._closed_until = trio.current_time() + CLOSED_SECONDS
        if serving := [worker for worker in self._workers if not worker.is_retired]:
            for worker in serving:
                worker.retire()
            with trio.move_on_after(CLOSE_SECONDS_MAX):
                await self._workers_changed.wait_for(lambda _: not self._workers)

    # --- routes ---

    async def _follow_routes(self) -> None:
        await self._changes.wait_until(lambda: self._store.is_known)  # until then, surviving workers know better
        with trio.move_on_after(SETTLE_SECONDS_MAX):
            await self._changes.wait_until(lambda: self._context.session.is_current and _is_complete(self._table()))
        while True:
            seen = self._changes.version
            orders = [order for order in self._context.orders.values() if order.spec.uses]
            strangers = {each for status in self._serving() for each in status.strangers}
            await self._job_access.update(orders, strangers, is_current=self._context.session.is_current)
            began = perf_counter()
            catalog = self._store.catalog.value
            self._requests.set_keys(catalog.keys)
            routes = wire.Routes(
                keys=catalog.keys,
                has_leader=self._context.session.is_current,
                model_routes=catalog.routes,
                inherited_ports=self._inherited_ports,
                url_keys=self._url_keys_of(catalog),
                outbound=self._outbound,
                sign_in_url=catalog.sign_in_url or self._own_page_url(),
                catalog_stamp=msgspec.structs.astuple(self._store.catalog_stamp),
            )
            routes = self._job_access.added_to(routes, orders, catalog)
            if catalog.services:
                routes = self._with_replicas(routes, catalog)
            if routes != self._routes.value:
                self._routes.set(routes)
                self._traffic.forget_others(frozenset(catalog.target_names()))
            await trio.sleep(min(POLL_SECONDS, (perf_counter() - began) * PAUSE_FACTOR))
            with trio.move_on_after(POLL_SECONDS):
                await self._changes.wait(seen)

    async def published_stamp(self, index: int) -> OrderStamp | None:
        loop = self._context.leader_loop
        return None if loop is None else await loop.catalog.stamp_at(index)

    async def wait_for_catalog(self, stamp: OrderStamp) -> None:
        """Wait until this node's workers serve a catalog that is at least as new as `stamp`."""
        wanted = msgspec.structs.astuple(stamp)
        await self._changes.wait_until(lambda: self._store.catalog_stamp >= stamp)
        # A worker that is still starting accepts no client before it has the routes.
        await self._routes.wait_for(lambda routes: routes is None or routes.catalog_stamp >= wanted)
        await self._workers_changed.wait_for(
            lambda _: all(each.catalog_stamp is None or each.catalog_stamp >= wanted for each in self._serving())
        )

    def _own_page_url(self) -> str:
        facts = self._context.record(self._context.own).facts
        return origin_of_api(facts.api) if facts is not None and facts.api else ""

    def _with_replicas(self, routes: wire.Routes, catalog: Catalog) -> wire.Routes:
        table = self._table()
        own = table.nodes[self._context.own]
        self._withdrawn = withdrawn_instances(catalog, table, self._withdrawn)
        return msgspec.structs.replace(
            routes,
            routes=routes_of(catalog, table, self._withdrawn),
            members=members_of(table),
            own_runs=own_runs(catalog, own),
            has_filter=own.facts is None or PORT_FILTER in dict(own.facts.capabilities.software or ()),
        )

    def _url_keys_of(self, catalog: Catalog) -> dict[JobId, wire.UrlKey]:
        ring = KeyRing() if self._context.mesh is None else self._context.mesh.keys.ring
        if (catalog.routes, ring) != self._url_keys_from:
            self._url_keys_from = catalog.routes, ring
            self._url_keys = opened_keys(catalog.routes, ring, self._config.secrets_keys)
        return self._url_keys

    # --- jobs with --uses ---

    async def wait_for_access(self, order: Order, uid: int) -> Reason | None:
        """Wait until every worker that listens for jobs accepts this one's key and account, or return why not."""

        def is_served(_: int) -> bool:
            routes = self._routes.value
            return routes is not None and self._job_access.is_served(order, uid, routes, self._serving())

        if any(used.has_port for used in order.spec.used_services):
            self._job_access.admit(order.assignment.replica.job, uid)
        self._changes.notify()
        with trio.move_on_after(ACCESS_SECONDS_MAX):
            await self._workers_changed.wait_for(is_served)
            return None
        text = f"the gateway of {self._config.name} was not ready for the job's --uses within {ACCESS_SECONDS_MAX:g}s"
        if cause := self._job_access.problem or "; ".join(self._facts.problems):
            text += f": {cause}"
        return SPAWN_FAILED.reason(text, hint="see `gpulayer status`")

    def port_and_key(self, job: JobId) -> tuple[int, str] | None:
        return self._job_access.port_and_key(job)

    def port_of(self, job: JobId, used: UsedService) -> int:
        return self._job_access.port_of(job, used)

    def used_ports(self) -> UsedPorts:
        if (access := self._job_access.current) is None:
            return UsedPorts()
        return UsedPorts(frozenset(access.used_ports.values()), frozenset().union(*access.uids.values()))

    # --- workers ---

    def _current_workers(self) -> dict[int, WorkerProcess]:
        """Return the workers that this configuration wants, by index."""
        return {
            status.index: worker
            for worker in self._workers
            if (status := worker.status) is not None and not status.is_retiring and not worker.is_retired
            if status.settings == self._settings_json and status.index < self._config.gateway.workers
        }

    def _missing_indexes(self) -> list[int]:
        return sorted(set(range(self._config.gateway.workers)) - self._current_workers().keys())

    def _serving(self) -> list[wire.WorkerStatus]:
        return [each.status for each in self._workers if each.status is not None and not each.status.is_retiring]

    def _needs_tunnels(self) -> bool:
        """Closed replicas must stay reachable although this node's port or certificate for clients is unusable."""
        if self._job_access.current is not None:
            return True  # the worker for tunnels also serves this node's jobs
        replicas = self._table().nodes[self._context.own].replicas.values()
        services = self._store.catalog.value.services
        return any(each.is_closed for each in services) or any(each.is_on_loopback for each in replicas)

    def _chooser_port(self) -> int | None:
        """Return the first worker's port for other gateways, or else that of the worker for tunnels."""
        if (first := self._current_workers().get(0)) is not None and first.status is not None:
            return first.status.chooser_port
        wanted = wire.TUNNELS_INDEX, msgspec.json.encode(self._tunnel_settings)
        return next((each.chooser_port for each in self._serving() if (each.index, each.settings) == wanted), None)

    async def _replace_workers(self, nursery: trio.Nursery) -> None:
        problem = self._config.gateway.certificate_problem() if self._missing_indexes() else ""
        try:
            for index in self._missing_indexes() if not problem else ():
                self._watch(nursery, self._start(index))
        except OSError as error:
            hint = "; set another one with --gateway-port" if error.errno in (errno.EADDRINUSE, errno.EACCES) else ""
            problem = f"cannot start on port {self._port}: {error.strerror}{hint}"
        if problem and self._chooser_port() is None and self._needs_tunnels():
            with suppress(OSError), self._chooser_socket() as sock:
                worker = WorkerProcess.start(self._directory, self._tunnel_settings, wire.TUNNELS_INDEX, [sock])
                self._watch(nursery, worker)
        await self._wait_for_statuses()
        if problem or not self._missing_indexes():
            self._set_problem(problem)
        wanted = self._current_workers().values()
        if len(wanted) < len(self._workers):
            # A successor accepts clients, and binds the TCP ports, only once it has its routes.
            with trio.move_on_after(START_SECONDS_MAX):
                await self._workers_changed.wait_for(
                    lambda _: all(each.status and each.status.updates for each in wanted)
                )
        for worker in self._workers:
            if worker not in wanted and (worker.status is None or not self._missing_indexes()):
                worker.retire()
        self._publish()

    def _start(self, index: int) -> WorkerProcess:
        bind = self._config.bind
        ours = [each.port for each in self._serving() if each.index != wire.TUNNELS_INDEX]
        self._port = self._port or next(iter(ours), 0)
        if self._port not in ours and all(worker.status is not None for worker in self._workers):
            # A shared socket could silently join another program's, so first test that the port is free.
            with listen(bind, self._port) as test:
                self._port = test.getsockname()[1]
        with ExitStack() as stack:
            listeners = [stack.enter_context(listen(bind, self._port, is_shared=True))]
            if index == 0:
                listeners.append(stack.enter_context(self._chooser_socket()))
            return WorkerProcess.start(self._directory, self._settings, index, listeners)

    def _chooser_socket(self) -> socket.socket:
        """Bind one of the service ports, which firewalls between the nodes must allow anyway."""
        low, high = self._config.service_ports
        replicas = self._table().nodes[self._context.own].replicas.values()
        given = [reported.status.port for reported in replicas if reported.status.port is not None]
        for port in range(high, high - SPARE_PORT_FROM, -1) if high - low >= SPARE_PORT_FROM else ():
            if not any(first <= port < first + PORTS_MAX for first in given):
                with suppress(OSError):
                    return listen(self._config.bind, port)
        return listen(self._config.bind, 0)

    async def _wait_for_statuses(self) -> None:
        with trio.move_on_after(START_SECONDS_MAX):
            await self._workers_changed.wait_for(
                lambda _: all(each.status or each.is_retired for each in self._workers)
            )

    def _watch(self, nursery: trio.Nursery, worker: WorkerProcess) -> None:
        async def run() -> None:
            ending = await worker.run(self._routes, self._receive)
            self._workers.remove(worker)
            if worker.status is None and worker.process is not None:
                self._set_problem(f"a worker did not start: {ending}")
            elif worker.status is not None and not worker.status.is_retiring:
                log.warning("gateway.worker_ended", pid=worker.status.pid, reason=ending)
                if worker.was_hung:
                    self._hung_at = trio.current_time()
            self._publish()

        self._workers.append(worker)
        nursery.start_soon(run)

    def _receive(self, message: wire.FromWorker) -> None:
        if isinstance(message, wire.UseTaken):
            self._send_to_leader(message.report)
            return
        if isinstance(message, wire.Notice):
            log.warning(f"gateway.{message.event}", **message.details)
            return
        self._traffic.add(message.traffic, message.rejected)
        self._traffic.add_models(message.models)
        self._record_requests(message.requests)
        if message.loads and (leader := self._context.leader) is not None:
            self._context.send(leader, LoadReported(worker=message.pid, loads=message.loads))
        for job, text in message.dropped:
            self._warn_of_drop(job, text)
        if message.strangers:
            self._changes.notify()
        self._report_unlisted()
        self._publish()

    def _warn_of_drop(self, job: JobId, text: str) -> None:
        log.warning("gateway.connections_dropped", job=job, reason=text)
        facts = self._table().nodes[self._context.own].facts
        warning = WarnJob(job=job, replica=0, attempt=0, code="connections_dropped", text=text)
        if facts is not None and not features_needed(warning, above=facts.pinned_level):
            self._context.session.report_nowait(warning)

    def _record_requests(self, records: tuple[RequestRecord, ...]) -> None:
        self._requests.add(records)
        for record in worth_logging(records):
            log.info(
                f"gateway.request_{record.outcome}",
                request=record.id.decode(),
                status=record.status,
                owner=record.owner,
                target=record.target,
                seconds=round(record.seconds, 3),
                reason=record.reason,
                moves="; ".join(f"{target}: {reason}" for target, reason in record.moves),
            )

    def _report_unlisted(self) -> None:
        """Confirm the instances that all workers have unlisted. A retiring worker may still have clients too."""
        of_workers = [frozenset(each.status.unlisted if each.status else ()) for each in self._workers]
        before = self._unlisted
        self._unlisted = frozenset.intersection(*of_workers)
        if self._unlisted - before:
            attempts = tuple(AttemptId(ReplicaId(job, index), number) for job, index, number in sorted(self._unlisted))
            self._send_to_leader(GatewayUnlisted(attempts=attempts))

    def _send_to_leader(self, frame: PeerFrame) -> None:
        if (leader := self._context.leader) is not None:
            self._context.send(leader, frame)

    def take_use(self, update: UseUpdate) -> None:
        """Pass the leader's update on the use of keys to the workers, which enforce the keys' limits."""
        for worker in self._workers:
            worker.give(update)

    # --- this node's record ---

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self._problem:
            log.warning("gateway.not_started", reason=problem)
        self._problem = problem

    def _publish(self) -> None:
        self._workers_changed.set(self._workers_changed.value + 1)
        statuses = [worker.status for _, worker in sorted(self._current_workers().items()) if worker.status is not None]
        host = self._config.advertise
        scheme = "http" if self._settings.certificate is None else "https"
        problems = [self._problem]
        if trio.current_time() - self._hung_at < WARNING_SECONDS:
            problems.append("a worker stopped responding, and was replaced; its open requests failed")
        for status in statuses:
            problems += status.problems
        gateway = self._config.gateway
        shows_node_certificate = scheme == "https" and not gateway.certificate and not gateway.public_url
        if statuses and not self._url_host:  # a worker has loaded the certificate, so it can be read by now
            self._url_host = gateway.certified_host(host, self._config.name)
        facts = GatewayFacts(
            url=f"{scheme}://{Address(self._url_host, statuses[0].port)}" if statuses else "",
            domain=self._settings.domain,
            has_cluster_certificate=bool(statuses) and shows_node_certificate,
            public_url=gateway.public_url,
            chooser=Address(host, port) if (port := self._chooser_port()) else None,
            problems=tuple(dict.fromkeys(filter(None, problems))),
        )
        if facts != self._facts and (facts.url or facts.problems or self._facts.url):
            if facts.url and facts.url != self._facts.url:
                log.info("gateway.ready", url=facts.url)
            self._facts = facts
            self._on_facts(facts)


def _settings(config: Config) -> wire.WorkerSettings:
    files = TrustFiles(config.data_dir)
    gateway = config.gateway
    own = str(files.certificate_path), str(files.key_path)
    is_plain = gateway.is_plain or ip_address(config.bind).is_loopback
    return wire.WorkerSettings(
        version=__version__,
        bind=config.bind,
        advertise=config.advertise,
        port=gateway.port,
        domain=gateway.domain,
        public_url=gateway.public_url,
        reserved_ports=(config.service_ports, *((port, port) for port in (config.api_port, config.peer_port) if port)),
        certificate=gateway.certificate or (None if is_plain else own),
        trust=(*own, str(files.ca_path)),
    )


def _needs_gateway(catalog: Catalog) -> bool:
    return bool(catalog.services or templates_of(catalog)) or any(route.urls for route in catalog.routes)


def _is_complete(table: Table) -> bool:
    """Return whether every node's record has arrived."""
    return all(node.is_self or (node.epoch and not node.is_stale) for node in table.nodes.values())
