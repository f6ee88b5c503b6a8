"""One gateway worker: its listeners, its link to the daemon, and its lifetime.

A worker outlives its daemon, and then serves with the routes that it received last. It retires when its control socket
is deleted or on SIGTERM: it stops listening, finishes its requests and exits. The first worker of a node also chooses
replicas for other gateways, and relays their tunnels and the plain TCP ports.
"""

import math
import os
import resource
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from gpulayer.core.gateway import limits
from gpulayer.gateway.certificates import Certificates
from gpulayer.gateway.connection import Listener, check_connections, turn_away
from gpulayer.gateway.context import Context
from gpulayer.gateway.host import Host
from gpulayer.gateway.http.client import CONNECTIONS_MAX, Clients
from gpulayer.gateway.http.exchange import Exchange
from gpulayer.gateway.jobs.job_port import JobPort
from gpulayer.gateway.jobs.used_ports import UsedPorts
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.backlog import Backlogs
from gpulayer.gateway.replicas.chooser import Chooser
from gpulayer.gateway.replicas.chooser_link import BatchingConnection, Dialer
from gpulayer.gateway.replicas.tcp_relay import Relay
from gpulayer.gateway.routing.router import Router
from gpulayer.model.access.keys import UseUpdate
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.address import Address
from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.wire import gateway as wire

TICK_SECONDS = 0.25
REPORT_SECONDS = 1.0
CHECK_CONNECTIONS_SECONDS = 5.0
# More than the gap after which a replica is idle (core/leader/yields.py).
EARLY_REPORT_SECONDS = 0.12
RETIRE_SECONDS_MAX = 3600.0
# How long a worker that has retired waits until the leader has its last counts.
LAST_COUNTS_SECONDS = 10.0
NOTICES_PER_REPORT = 20
# Each warning becomes an entry in the cluster's log.
REPEAT_WARNING_SECONDS = 300.0
WARNINGS_MAX = 1000
# The node's record carries these warnings, and one firewall may block many replicas.
UNREACHABLE_NAMED_MAX = 3
# For listeners, chooser links and idle connections to replicas.
SPARE_DESCRIPTORS = 200


class Worker:
    def __init__(
        self,
        settings: wire.WorkerSettings,
        index: int,
        host: Host,
        control: socket.socket,
        http: socket.socket | None,
        chooser: socket.socket | None = None,
    ) -> None:
        """The sockets are listening."""
        self.is_retiring_on_request = False
        self.loop = loop = Loop(lambda text: self._notify("internal_error", traceback=text))
        self._settings = settings
        self._index = index
        self._port = 0 if http is None else http.getsockname()[1]
        self._http = http
        self._host = host
        self._certificates = Certificates(settings, host.certificate_files)
        self._context = Context(
            loop=loop,
            seed=int.from_bytes(os.urandom(4)),
            dialer=Dialer(loop),
            own_chooser=None,
            notify=self._notify,
            warn=self._warn,
            on_held=self._report_early,
            authorities=host.authorities,
        )
        self.router = Router(self._context, settings.domain, settings.public_url)
        self.clients = Clients(loop, self.router, Exchange)
        self._backlogs = Backlogs(self._context)
        self._chooser = Chooser(loop, self.router.balancer_of)
        self._control = Listener(loop, control, self._daemon_connected)
        self._daemon: _DaemonLink | None = None
        self._listeners: list[Listener] = []
        self._relays: dict[int, Listener] = {}
        self._relay_problems: list[str] = []
        self._job_port = JobPort(loop, partial(self.clients.accept, is_plain=True))
        self._job_keys: frozenset[str] = frozenset()
        self._used_ports = UsedPorts(loop, self.clients, self._report_early, self._warn)
        self._warnings: dict[tuple[JobId, str], bool] = {}
        """The recent ones, and whether each has been reported."""
        self._updates = 0
        self._catalog_stamp: tuple[int, ...] = ()
        self._access: tuple[tuple[GatewayKey, ...], set[tuple[JobId, bool, bool, bool]], object] = (), set(), ()
        """The keys, which services are public, private or shared, and the routes. These seldom change."""
        self._authorized_at_utc = time.time()
        self._inherited_ports: frozenset[int] = frozenset()
        self._limiter = self.router.metering.limiter
        self._context.demand_elsewhere = self._limiter.demand_elsewhere
        self._idle_since = math.inf
        self._notices_left = NOTICES_PER_REPORT
        self._early_report_at = -math.inf
        self._exit_at: float | None = None
        self._refresh_certificates()
        if settings.certificate is not None and self.clients.tls is None:
            raise SystemExit(self._certificates.problem)
        if chooser is not None:
            self._listeners.append(Listener(loop, chooser, self._chooser.accept))
            self._context.own_chooser = Address(settings.advertise, chooser.getsockname()[1])
        loop.every(CHECK_CONNECTIONS_SECONDS, partial(check_connections, loop))
        loop.every(TICK_SECONDS, self._tick)
        loop.every(REPORT_SECONDS, self._maintain)
        loop.every(REPEAT_WARNING_SECONDS, self._forget_warnings)
        loop.every(limits.REPORT_SECONDS, self._report_use)

    # --- the daemon ---

    def _daemon_connected(self, sock: socket.socket, _address: Any) -> None:
        if self._daemon is not None:
            self._daemon.close()
        on_silent = partial(self._set_contact, has_daemon=False, has_leader=False)
        self._daemon = _DaemonLink(self.loop, sock, self._update, self._take_use, on_silent, self._daemon_left)
        self._report()

    def _daemon_left(self) -> None:
        self._daemon = None
        self._set_contact(has_daemon=False, has_leader=False)

    def _set_contact(self, *, has_daemon: bool, has_leader: bool) -> None:
        self._context.has_daemon = has_daemon
        if has_leader:
            if self._context.leaderless_since is not None:
                self._limiter.ask_for_all()
            self._context.leaderless_since = None
        elif self._context.leaderless_since is None:
            self._context.leaderless_since = self.loop.now

    def _update(self, routes: wire.Routes) -> None:
        self._set_contact(has_daemon=True, has_leader=routes.has_leader)
        self._context.env = routes.outbound.env
        self.router.update(routes)
        self._chooser.update(routes)
        self._inherited_ports = routes.inherited_ports
        access = (
            routes.keys,
            {
                (each.service.job, each.service.is_public, each.service.is_private, each.service.is_for_all_users)
                for each in routes.routes
            },
            routes.model_routes,
        )
        if access != self._access:
            self._access = access
            self._job_keys = frozenset(key.digest for key in routes.keys if key.used_models)
            self.clients.reauthorize()
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self.clients.connections_max = min(CONNECTIONS_MAX, max(1, (descriptors - SPARE_DESCRIPTORS) // 2))
        if not self._updates and self._exit_at is None and self._http is not None:
            # Clients have waited in the listen queue so far, instead of being told that their service is unknown.
            self._listeners.append(Listener(self.loop, self._http, self.clients.accept))
        self._updates += 1
        self._catalog_stamp = routes.catalog_stamp
        if self._exit_at is None:
            self._job_port.move_to(routes.job_port)
        self._used_ports.update(routes.used_ports, has_filter=routes.has_filter)
        self._bind_relays()
        self._report()

    def _report(self) -> None:
        chooser = self._context.own_chooser
        services = self.router.services.values()
        loads = [(service.spec, self._backlogs.added_to(service.report())) for service in services]
        targets = (*services, *self.router.models.urls.values())
        traffic = {service.spec.job: taken for service in targets if (taken := service.traffic.take()) is not None}
        models = self.router.metering.take_models()
        rejected = dict(self.clients.rejected)
        self.clients.rejected.clear()
        unreachable = [problem for service in services for problem in service.problems()][:UNREACHABLE_NAMED_MAX]
        problems = (self._certificates.problem, self._job_port.problem, *self._relay_problems, *unreachable)
        problems += tuple(self._used_ports.problems)
        if self._daemon is not None:
            status = wire.WorkerStatus(
                pid=os.getpid(),
                index=self._index,
                settings=msgspec.json.encode(self._settings),
                port=self._port,
                updates=self._updates,
                is_retiring=self._exit_at is not None,
                chooser_port=None if chooser is None else chooser.port,
                problems=tuple(filter(None, problems)),
                loads=tuple(load for spec, load in loads if spec.is_autoscaled or load.held or load.refused),
                traffic=traffic,
                rejected=rejected,
                models=models,
                relayed_ports=tuple(self._relays),
                version=1,
                unlisted=tuple(each for service in services for each in service.unlisted()),
                requests=self.clients.recent.take(),
                job_keys=self._job_keys if self._job_port.is_listening else None,
                catalog_stamp=self._catalog_stamp,
                admitted=self._used_ports.admitted,
                strangers=self._used_ports.strangers,
                dropped=tuple(each for each, is_reported in self._warnings.items() if not is_reported),
            )
            self._warnings = dict.fromkeys(self._warnings, True)
            self._daemon.send(status)

    def _report_use(self) -> None:
        self.router.note_used_keys()
        if self._daemon is not None:
            demand = {name: count for each in self.router.services.values() for name, count in each.demand().items()}
            if (report := self._limiter.report(self.loop.now, demand, is_last=self._exit_at is not None)) is not None:
                self._daemon.send(wire.UseTaken(report))

    def _take_use(self, update: UseUpdate) -> None:
        self._limiter.update(update, self.loop.now)

    def _report_early(self) -> None:
        """Report a held request at once, because it may have to start a replica.

        A second report covers the requests that were held meanwhile, and shows which replicas have stayed idle.
        """
        if self.loop.now - self._early_report_at >= EARLY_REPORT_SECONDS:
            self._early_report_at = self.loop.now
            self.loop.deferred.append(self._report)
            self.loop.later(EARLY_REPORT_SECONDS, self._report)

    def _notify(self, event: str, **details: str) -> None:
        if self._daemon is not None and self._notices_left > 0:
            self._notices_left -= 1
            self._daemon.send(wire.Notice(event=event, details=details))

    def _warn(self, job: JobId, text: str) -> None:
        if (job, text) not in self._warnings and len(self._warnings) < WARNINGS_MAX:
            self._warnings[job, text] = False
            self._report_early()

    def _forget_warnings(self) -> None:
        self._warnings = {each: False for each, is_reported in self._warnings.items() if not is_reported}

    # --- periodic work ---

    def _tick(self) -> None:
        for service in (*self.router.services.values(), *self.router.models.urls.values()):
            service.tick()
        has_work = self.router.services or self.router.models.urls or self._job_port.is_listening
        is_needless = self._daemon is None and self._updates and not has_work
        if self._exit_at is None:
            if self.is_retiring_on_request or is_needless or self._host.is_abandoned():
                self._retire()
        elif not (self.clients.open or self._chooser.tunnels.open) or self.loop.now >= self._exit_at:
            self._idle_since = min(self._idle_since, self.loop.now)
            is_awaited = self._daemon is not None and self._limiter.has_counts
            if not is_awaited or self.loop.now - self._idle_since >= LAST_COUNTS_SECONDS:
                self._report()
                self.loop.is_running = False

    def _maintain(self) -> None:
        self._notices_left = NOTICES_PER_REPORT
        self._backlogs.poll(self.router.services)
        before_utc = self._authorized_at_utc
        self._authorized_at_utc = time.time()
        if any(before_utc < (key.expires_at_utc or 0) <= self._authorized_at_utc for key in self._access[0]):
            self.clients.reauthorize()
        self._refresh_certificates()
        self._bind_relays()
        self._job_port.bind()
        self._used_ports.bind()
        self._report()

    def _refresh_certificates(self) -> None:
        certificates = self._certificates
        certificates.refresh()
        self.clients.tls = certificates.for_clients
        self._chooser.context, self._context.dialer.context = certificates.as_chooser, certificates.to_chooser

    def _retire(self) -> None:
        self._exit_at = self.loop.now + RETIRE_SECONDS_MAX
        for listener in (*self._listeners, self._control):
            listener.stop()
        if self._http is not None:
            self._http.close()
        self._bind_relays()
        self._job_port.move_to(0)
        self._used_ports.retire()
        self.clients.retire()
        for link in list(self._chooser.links):
            link.close()
        self._report()

    # --- plain TCP ports ---

    def _bind_relays(self) -> None:
        is_relaying = self._index == 0 and self._exit_at is None
        specs = [service.spec for service in self.router.services.values()] if is_relaying else []
        wanted = {spec.tcp_port: spec.name for spec in specs if spec.tcp_port is not None}
        for port in self._relays.keys() - wanted.keys():
            self._relays.pop(port).stop()
        self._relay_problems = []
        for port in sorted(wanted.keys() - self._relays.keys()):
            try:
                sock = self._host.listen(port, is_shared=port in self._inherited_ports)
                self._relays[port] = Listener(self.loop, sock, partial(self._relay, port))
            except OSError as error:
                self._relay_problems.append(f"cannot listen on port {port} for {wanted[port]}: {error.strerror}")

    def _relay(self, port: int, sock: socket.socket, address: Any) -> None:
        service = next((each for each in self.router.services.values() if each.spec.tcp_port == port), None)
        if service is None or self.clients.is_full:
            turn_away(sock)
        elif service.spec.has_models:
            # An engine speaks HTTP, and a plain relay would open its management paths.
            self.clients.accept(sock, address, service.spec.job)
        else:
            service.begin(Relay(self.loop, sock, self.clients.open))


class _DaemonLink(BatchingConnection):
    __slots__ = ("_is_silent", "_on_closed", "_on_routes", "_on_silent", "_on_use", "_reader", "_routes")

    def __init__(
        self,
        loop: Loop,
        sock: socket.socket,
        on_routes: Callable[[wire.Routes], None],
        on_use: Callable[[UseUpdate], None],
        on_silent: Callable[[], None],
        on_closed: Callable[[], None],
    ) -> None:
        """`on_routes` is also called when a silent daemon resumes."""
        super().__init__(loop, sock)
        self._on_routes = on_routes
        self._on_use = on_use
        self._on_silent = on_silent
        self._on_closed = on_closed
        self._reader = wire.FrameReader(wire.ToWorker, wire.ROUTES_BYTES_MAX)
        self._routes: wire.Routes | None = None
        self._is_silent = False

    def received(self, data: bytes) -> None:
        self.deadline = self.loop.now + 3 * wire.HEARTBEAT_SECONDS
        for routes in self._reader.feed(data):
            if isinstance(routes, wire.UseGiven):
                self._on_use(routes.update)
                continue
            self._routes = routes or self._routes
            if self._routes is not None and (routes is not None or self._is_silent):
                self._is_silent = False
                self._on_routes(self._routes)

    def expire(self) -> None:
        self._is_silent = True
        self._on_silent()

    def closed(self) -> None:
        self._on_closed()
