"""Take each request for one service to a replica: choose, hold while none is ready, retry, and count.

A *call* is one request at this service, and a *lease* is its slot at a replica. The *chooser* is the one worker in the
cluster that picks the service's replicas. For example, a request arrives for a model that has scaled to zero. `begin`
holds it, which makes the leader start a replica. When that is ready, the call gets a lease, and `end` returns the slot.

Each gateway worker process has one `Service` for each exposed service. Its `Route` lists the ready replicas, and a
`Pool` has the connections to one of them. A replica's *slots* are the requests that it should get at once. An *ejected*
replica has failed, and gets no calls until a probe passes. An *awaited* instance is stopping, and another replica waits
for its GPUs. A *flow* is the calls of one key. A *background* key uses only spare slots, and starts no replica.

Invariant: between `begin` and `end`, a call is in exactly one place: held, waiting for the chooser, or with a lease.

Held calls leave in the order of their arrival, each to a replica with a free slot. Once no further replica is expected,
slots only pace the backlog: each new call pushes out the oldest, and all leave if no slot has been freed for a while.

The requests for a model that several keys use, and those of background keys, are queued: they always wait for
this worker's share of the slots, and the keys take turns.
"""

import errno
import math
import time
from functools import partial

from msgspec.structs import replace

from gpulayer.core.gateway.balancer import NO_HINTS, Balancer, Lease, RoutingHints
from gpulayer.core.gateway.ejection import Ejection
from gpulayer.core.gateway.fair_queue import FairQueue, share_of
from gpulayer.core.gateway.load import LoadMeter
from gpulayer.core.gateway.traffic import TrafficMeter
from gpulayer.gateway.context import Context
from gpulayer.gateway.http.replies import RETRY_AFTER_SECONDS, Refusal
from gpulayer.gateway.replicas.chooser_link import ChooserLink
from gpulayer.gateway.replicas.hold_timeout import timed_out
from gpulayer.gateway.replicas.upstream import Pool, probe
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.address import Address
from gpulayer.model.scheduling.autoscaling import TARGET_CONCURRENCY
from gpulayer.model.serving.gateway import Route, ServiceLoad

HELD_MAX = 1000
# A burst of connections would overflow a short listen queue, such as the 5 of Python's http.server.
WAKE_BATCH = 4
WAKE_PAUSE_SECONDS = 0.01
VERIFY_SECONDS = 2.0
# Slots that stay taken for this long, as by WebSockets, no longer hold calls back, unless another replica is starting.
STALLED_SECONDS = 10.0
# A call that has carried nothing for this long is ended if its replica is lost, or if a socket delays another replica.
SILENT_SECONDS = 5.0
# Without a leader, a request waits this long for an ejected replica, which is two probes.
RESTORE_SECONDS = 8.0
# A route's request that has waited this long for room also wakes the next target, which may need less.
ALTERNATIVE_SECONDS = 10.0
# After a second key has used a model at this worker. By then, the catalog says the same.
SHARED_SECONDS = 600.0
# How long probes must keep failing before a replica counts as blocked. By then, a dead host is suspect.
BLOCKED_SECONDS = 2.0
# A server that is exiting refuses connections too, and requests should wait for its restart.
REFUSING_SECONDS = 15.0
_FIREWALL_HINT = "check that the firewall of its host allows the service ports"
_LOCAL_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)


class Call:
    """One HTTP request or TCP connection on its way to a replica."""

    __slots__ = (
        *("active_at", "arrived_at", "hints", "is_counted", "is_socket", "lease", "model", "replica", "sent_at"),
        *("flow", "is_background", "is_queued", "pool", "preferred", "service", "ticket"),
    )
    is_stream = False
    """It is plain TCP."""

    def __init__(self) -> None:
        self.service: Service | None = None
        """Set between `Service.begin` and `Service.end`."""
        self.hints: RoutingHints = NO_HINTS
        self.replica: int | None = None
        """The index of the only replica that may serve it."""
        self.model: str | None = None
        self.lease: Lease | None = None
        self.ticket = 0
        """Its name at the chooser; 0 if the chooser does not know it."""
        self.arrived_at = self.sent_at = 0.0
        self.active_at = 0.0
        """When its replica last sent something, or when a WebSocket last carried a message."""
        self.pool: Pool | None = None
        self.preferred: int | None = None
        """The index of the replica that serves it, if that one is ready."""
        self.flow = ""
        """The id of its key, if it is a request for a model."""
        self.is_background = self.is_queued = False
        self.is_counted = True
        """False while it is no use of the service: a request for the check's path, or an idle WebSocket."""
        self.is_socket = False

    def send_to(self, pool: Pool) -> None:
        """Connect to the chosen replica. Raises OSError."""
        raise NotImplementedError

    def refuse(self, refusal: Refusal) -> None:
        """Tell the client that the call has failed, and call `Service.end`."""
        raise NotImplementedError

    def may_proceed(self) -> bool:
        """Return whether a call that has waited may still be sent. If not, it has been refused."""
        return True

    def can_go_elsewhere(self) -> bool:
        """Return whether another service or replica is ready to take the call if this one refuses it."""
        return False

    def is_at_main_target(self) -> bool:
        """Return whether this service is the one that the call's route prefers."""
        return False

    def can_wait_elsewhere(self) -> bool:
        """Return whether another service that is not failing would hold the call if this one refuses it."""
        return False

    def wake_alternative(self) -> None:
        """Ask for a replica of the service that the call would go to next."""

    def is_cut_off(self) -> bool:
        """Return whether the network drops what is sent to the replica."""
        return False

    def heard_at(self) -> float:
        return self.active_at

    def is_idle_stream(self) -> bool:
        """Return whether it is a TCP connection on which the replica has had the last word, as in a pool."""
        return False

    def replica_lost(self, refusal: Refusal) -> None:
        self.refuse(refusal)

    def close_socket(self) -> None:
        """Ask the client of a WebSocket or of a TCP connection to connect again, and call `Service.end`."""
        raise NotImplementedError


class Service:
    is_url = False
    """It stands for a server outside the cluster (url_service.py)."""
    is_on_cpu = False
    """Its stand-in answers, which is slower than any other target of a route."""

    def __init__(self, context: Context, route: Route) -> None:
        self.route = route
        self.spec = route.service
        self.balancer = Balancer(self.spec.policy, context.seed)
        self.meter = LoadMeter(self.spec.job, context.loop.now)
        self.traffic = TrafficMeter()
        self.held: FairQueue[Call] = FairQueue()
        self.pools: dict[str, Pool] = {}
        self._context = context
        self._loop = context.loop
        self._ejection = Ejection()
        self._leased: set[Call] = set()
        self._asking: set[Call] = set()
        """The queued calls that wait for the chooser. Each may take a slot of any replica."""
        self._background = 0
        """The queued calls of background keys, whether they wait or not."""
        self._background_name = f"{self.spec.job} background"
        self._last_flow: str | None = None
        self._shared_until = -math.inf
        self._chooser: Address | None = None
        """None if this worker chooses."""
        self._link: ChooserLink | None = None
        self._is_removed = self._is_dispatching_held = False
        self._verified_at = self._woken_at = -math.inf
        self._checked_at = -math.inf
        self._progress_at = -math.inf
        """When a held call last got a slot, or could not have had one."""
        self.update(route)

    @property
    def name(self) -> str:
        """The name that its callers may see."""
        return self.spec.name

    @property
    def has_replica(self) -> bool:
        return len(self._ejection.excluded) < len(self.pools)

    @property
    def is_failing(self) -> bool:
        """Whether it has no replica for another reason than being at zero, waiting for room, or a first start."""
        is_restarting = self.route.is_starting and not self.route.expects_more
        is_broken = bool(self.spec.failed_start or is_restarting or self.pools)
        return not self.has_replica and (is_broken or self.spec.is_parked or self._is_removed)

    def wake(self) -> None:
        """Report a request that does not wait. That starts a replica only where there is free room."""
        if not self.pools and self._loop.now - self._woken_at >= ALTERNATIVE_SECONDS:
            self._woken_at = self._loop.now
            self.meter.arrived(self._woken_at)
            self.meter.ended(self._woken_at, None)

    def report(self) -> ServiceLoad:
        """Return the load since the previous report."""
        now = self._loop.now
        held = [call.arrived_at for call in self.held if call.is_counted]
        busy = {call.pool.target.replica for call in self._leased if call.is_counted and call.pool is not None}
        return self.meter.report(now, len(held), now - min(held, default=now), tuple(sorted(busy)))

    def problems(self) -> list[str]:
        """Return a warning for each replica that is ready, but that this worker cannot reach."""
        # Without its daemon, a replica has more likely died. That is a problem of its node, and not of this one.
        blocked = (pool for pool in self.pools.values() if pool.problem and not pool.target.is_unsupervised)
        return [f"{pool.problem}; {_FIREWALL_HINT}" for pool in blocked]

    def unlisted(self) -> list[tuple[JobId, int, int]]:
        """Return the awaited instances at which no call is, or is on its way."""
        if not self.spec.awaited:
            return []
        pools = {*self.pools.values(), *(call.pool for call in self._leased)}
        in_use = {(pool.target.replica, pool.target.attempt) for pool in pools if pool is not None}
        return [(self.spec.job, *each) for each in self.spec.awaited if each not in in_use]

    def demand(self) -> dict[str, int]:
        """Return the foreground and background calls by which the gateways divide a shared model's slots."""
        counts = (str(self.spec.job), self.meter.in_flight), (self._background_name, self._background)
        return {name: count for name, count in counts if count and self.spec.is_shared}

    # --- routes ---

    def update(self, route: Route) -> None:
        if self.route.expects_more or not self.pools:
            self._progress_at = self._loop.now
        self.route, self.spec = route, route.service
        self.is_on_cpu = any(target.is_on_cpu for target in route.targets)
        if self.spec.policy != self.balancer.policy:
            self._change_policy()
        before = self.pools
        self.pools = {}
        for target in route.targets:
            pool = before.pop(target.key, None) or Pool(self._loop, target, self.spec.name, self._context.dialer)
            pool.retarget(target)
            self.pools[target.key] = pool
        for pool in before.values():
            pool.unlist()
        self.balancer.set_targets(route.targets)
        self._ejection.set_targets(route.targets, self._loop.now)
        chooser = None if route.chooser == self._context.own_chooser else route.chooser
        if chooser != self._chooser:
            self._chooser = chooser
            if self._link is not None:
                self._link.close()
        self._dispatch_held()
        self.tick()

    def remove(self) -> None:
        """Refuse the held calls. Those at a replica go on."""
        self._is_removed = True
        self.update(Route(service=self.spec))

    def _change_policy(self) -> None:
        self.balancer = Balancer(self.spec.policy, self._context.seed)
        for call in self._leased:
            assert call.lease is not None
            call.lease = self.balancer.assign(call.lease.key, call.lease.pending)

    def tick(self) -> None:
        """Probe ejected replicas, and refuse the calls that cannot be held any longer."""
        now = self._loop.now
        self._probe_replicas(now)
        if now - self._checked_at >= BLOCKED_SECONDS:
            self._checked_at = now
            self._check_deliveries()
        if self.route.lost or self.spec.awaited or self.spec.socket_idle_seconds:
            for call in list(self._leased):
                self._check_silence(call, now - max(call.heard_at(), call.sent_at))
        if self.held.size:
            self._dispatch_held()
        self._review_held(now)

    def _probe_replicas(self, now: float) -> None:
        for key in self._ejection.due(now):
            probe(self._loop, self.pools[key], partial(self._probed, key))
        # Without a daemon, nothing else would notice that a replica has ended, and another program has its port.
        if not self._context.has_daemon and now - self._verified_at >= VERIFY_SECONDS:
            self._verified_at = now
            for key, pool in self.pools.items():
                if pool.target.tunnel is None:  # a tunnel leads to a run, whatever has its port
                    probe(self._loop, pool, partial(self._verified, key))

    def _review_held(self, now: float) -> None:
        """Refuse the held calls that have waited enough. If no start is in sight, wake their other targets."""
        is_start_unknown = not self.pools and not self.route.is_starting and self.expected_wait() is None
        for call in list(self.held):
            has_replica = len(self._excluded_replicas(call)) < len(self.pools)
            if (call.is_background or not has_replica) and (refusal := self._why_not_hold(call, has_replica)):
                self._refuse(call, refusal)
            elif is_start_unknown and call.is_counted and now - call.arrived_at >= ALTERNATIVE_SECONDS:
                call.wake_alternative()

    def _check_silence(self, call: Call, silent_seconds: float) -> None:
        assert call.pool is not None
        target = call.pool.target
        limit = self.spec.socket_idle_seconds
        if call.is_socket and call.is_counted and limit and silent_seconds >= limit:
            call.is_counted = False
            self.meter.ended(self._loop.now, None)
        is_in_the_way = (target.replica, target.attempt) in self.spec.awaited and silent_seconds >= SILENT_SECONDS
        if call.is_socket and target.key not in self.pools and (is_in_the_way or not call.is_counted):
            call.close_socket()
        elif is_in_the_way and call.is_idle_stream() and not self.has_replica and not self.spec.has_drain_timeout:
            call.close_socket()  # otherwise the service would be down for as long as a pool keeps the connection
        elif target.key in self.route.lost and silent_seconds >= SILENT_SECONDS:
            name = f"{self.spec.name}.{target.replica}"
            if target.key in self.pools:
                self.failed(self.pools[target.key], is_unreachable=True)
            call.replica_lost(
                Refusal(502, "replica_failed", f"{name} was lost with its node", "send the request again")
            )

    def _check_deliveries(self) -> None:
        """Find the requests that went into an open connection which a firewall now drops."""
        for call in [each for each in self._leased if each.active_at < each.sent_at and each.is_cut_off()]:
            assert call.pool is not None
            self.failed(call.pool, is_unreachable=True)
            if call.pool.problem:
                call.replica_lost(_blocked(call.pool))

    def _note_probe(self, pool: Pool, error: OSError | None) -> None:
        """Decide whether a replica is blocked. Nothing replaces such a replica, so no request should wait for it."""
        is_host_up = self._context.has_daemon and not pool.target.is_suspect
        if error is None or error.errno in _LOCAL_ERRORS or not is_host_up or self._is_busy(pool):
            pool.failing_since = math.inf
            pool.problem = ""
            return
        pool.failing_since = min(pool.failing_since, self._loop.now)
        limit = REFUSING_SECONDS if isinstance(error, ConnectionRefusedError) else BLOCKED_SECONDS
        if self._loop.now - pool.failing_since >= limit:
            name = f"{self.spec.name}.{pool.target.replica}"
            address = Address(*pool.target.first_hop)
            pool.problem = f"cannot connect to {name} at {address} ({error.strerror or 'timed out'})"

    def _is_busy(self, pool: Pool) -> bool:
        """Return whether requests await the replica's answer. A full listen queue drops connections too."""
        waiting = (call for call in self._leased if call.pool is pool and call.heard_at() < call.sent_at)
        return any(not call.is_cut_off() for call in waiting)

    def _probed(self, key: str, error: OSError | None) -> None:
        if key in self.pools:
            self._note_probe(self.pools[key], error)
        if self._ejection.probed(key, self._loop.now, is_reachable=error is None):
            self._context.notify("replica_restored", service=self.spec.name, endpoint=key)
            self._dispatch_held()

    def _verified(self, key: str, error: OSError | None) -> None:
        """Without its daemon, a worker must unlist an ended replica itself: another service may get that port."""
        if isinstance(error, ConnectionRefusedError) and key in self.pools and not self._context.has_daemon:
            self._context.notify("replica_forgotten", service=self.spec.name, endpoint=key)
            self.update(replace(self.route, targets=tuple(each for each in self.route.targets if each.key != key)))

    # --- calls ---

    def begin(self, call: Call, *, is_for_model: bool = False) -> None:
        now = self._loop.now
        call.service = self
        call.arrived_at = now
        if call.is_counted:
            self.meter.arrived(now)
        if is_for_model and call.flow != self._last_flow:
            self._shared_until = -math.inf if self._last_flow is None else now + SHARED_SECONDS
            self._last_flow = call.flow
        call.is_queued = is_for_model and (
            call.is_background or (self.spec.slots > 0 and (self.spec.is_shared or now < self._shared_until))
        )
        if call.is_queued:
            if call.is_background:
                self._background += 1
            return self._queue(call)
        if not self.held.size or not call.is_counted or len(self._excluded_replicas(call)) == len(self.pools):
            return self._dispatch(call)
        # The calls that wait for a slot go first.
        self.held.add(call)
        if not self.route.expects_more or self.held.size > HELD_MAX:
            paced = (
                each
                for each in self.held
                if not each.is_queued and len(self._excluded_replicas(each)) < len(self.pools)
            )
            self.held.discard(oldest := next(paced))
            if oldest.may_proceed():
                self._dispatch(oldest)
        return self._dispatch_held()

    def _queue(self, call: Call) -> None:
        excluded = self._excluded_replicas(call)
        full = self._full_replicas(call)
        if len(excluded) == len(self.pools) or (not self.held.size and len(excluded | full) < len(self.pools)):
            self._dispatch(call, may_ask=not full, full=full)
        elif not call.is_background and self.held.is_idle(call.flow):
            self._dispatch(call, may_ask=False)  # a key's only request waits at the engine, and not also here
        else:
            self._enqueue(call)
            self._dispatch_held()

    def _full_replicas(self, call: Call) -> frozenset[str]:
        """Return the replicas that have no slot for a queued call."""
        slots = self.spec.slots or TARGET_CONCURRENCY
        asking = len(self._asking)
        total = slots * len(self.pools)
        here = self.meter.in_flight
        elsewhere = rivals = self._context.demand_elsewhere(self.spec.job, self._loop.now)
        if call.is_background:
            total = total - elsewhere
            here = self._background
            rivals = self._context.demand_elsewhere(self._background_name, self._loop.now)
        if (elsewhere or rivals) and len(self._leased) + asking >= share_of(total, here, rivals):
            return frozenset(self.pools)
        return frozenset([key for key, pool in self.pools.items() if pool.load + asking >= slots])

    def socket_used(self, call: Call) -> None:
        call.active_at = self._loop.now
        if not call.is_counted and not call.is_background:
            call.is_counted = True
            self.meter.arrived(call.active_at)

    def responding(self, call: Call) -> None:
        """Note the first byte of a response's body."""
        if call.lease is not None and call.lease.pending:
            self.balancer.first_byte(call.lease)
            if call.ticket and self._link is not None:
                self._link.responding(call.ticket)

    def succeeded(self, pool: Pool) -> None:
        self._ejection.succeeded(pool.key)

    def failed(self, pool: Pool, *, is_unreachable: bool = False) -> None:
        if self._ejection.failed(pool.key, self._loop.now, is_unreachable=is_unreachable):
            reason = "connections fail" if is_unreachable else "requests keep failing"
            self._context.notify("replica_ejected", service=self.spec.name, endpoint=pool.key, reason=reason)

    def failure(self, pool: Pool, status: int, what: str) -> Refusal:
        """Return the refusal for a request that a replica has failed."""
        name = f"{self.spec.name}.{pool.target.replica}"
        if (pool.target.replica, pool.target.attempt) in self.spec.awaited:
            text = f"{name} had to yield its room to other work, and {what}"
            hint = f"send the request again; for longer answers, raise the --drain-timeout of {self.spec.name}"
            return Refusal(status, "replica_failed", text, hint)
        return Refusal(status, "replica_failed", f"{name} {what}", f"see gpulayer job logs {name}")

    def repeat(self, call: Call) -> None:
        """Send a call again that has no effect if it is repeated."""
        self._release(call)
        self._dispatch(call)

    def retry(self, call: Call, pool: Pool, error: OSError | None = None) -> None:
        """Send a call elsewhere because its connection failed. Nothing of it has reached the replica."""
        if error is not None and error.errno in _LOCAL_ERRORS:
            call.refuse(Refusal(503, "gateway_overloaded", f"the gateway cannot connect: {error.strerror}"))
            return
        self.failed(pool, is_unreachable=True)
        self.repeat(call)

    def end(self, call: Call, *, is_complete: bool = False) -> None:
        call.service = None
        if call.lease is None:
            self.held.discard(call)
        self._release(call)
        if call.is_counted:
            self.meter.ended(self._loop.now, self._loop.now - call.sent_at if is_complete else None)
        elif call.is_background and call.is_queued:
            self._background -= 1
        if self.held.size and self.pools and not self._is_dispatching_held:
            self._loop.deferred.append(self._dispatch_held)

    def _release(self, call: Call) -> None:
        if call.lease is not None:
            self.balancer.release(call.lease)
            self._leased.remove(call)
            assert call.pool is not None
            call.lease, call.pool.load = None, call.pool.load - 1
            self.held.finished(call.flow)
        elif self._asking:
            self._asking.discard(call)
        if call.ticket and self._link is not None:
            self._link.released(call.ticket)
        call.ticket = 0

    # --- choosing ---

    def _dispatch(self, call: Call, *, may_ask: bool = True, full: frozenset[str] = frozenset()) -> None:
        excluded = self._excluded_replicas(call) | full if full else self._excluded_replicas(call)
        if len(excluded) == len(self.pools):
            self._hold(call)
            return
        chooser = self._chooser
        if chooser is not None and may_ask and call.replica is None and self.balancer.needs_global_view(call.hints):
            link = self._link or self._connect(chooser)
            if link is not None and link.is_responsive:
                call.ticket = link.choose(call.hints, excluded, partial(self._chosen, call))
                if call.is_queued:
                    self._asking.add(call)
                return
        lease = self.balancer.choose(call.hints, excluded, is_partial=chooser is not None)
        assert lease is not None
        if self._link is not None:
            call.ticket = self._link.placed(lease)
        self._send(call, lease)

    def _excluded_replicas(self, call: Call) -> frozenset[str]:
        if self.is_on_cpu and call.can_go_elsewhere():
            return frozenset(self.pools)
        excluded = self._ejection.excluded
        if call.replica is not None:
            others = {key for key, pool in self.pools.items() if pool.target.replica != call.replica}
            excluded = self._ejection.unreachable | others
        if call.model is not None and self.spec.past_models:
            past = dict(self.spec.past_models)
            current = self.spec.models
            pools = self.pools.items()
            excluded |= {key for key, pool in pools if call.model not in past.get(pool.target.revision, current)}
        if call.preferred is not None:
            narrowed = excluded | {key for key, pool in self.pools.items() if pool.target.replica != call.preferred}
            return narrowed if len(narrowed) < len(self.pools) else excluded
        return excluded

    def _chosen(self, call: Call, key: str | None, pending: int) -> None:
        """Take the chooser's answer. `key` is None if it has none, or did not answer in time."""
        if call in self._asking:
            self._asking.remove(call)
            self._loop.deferred.append(self._dispatch_held)
        if key is not None and key in self.pools and key not in self._excluded_replicas(call):
            self._send(call, self.balancer.assign(key, pending))
        else:
            self._release(call)
            self._dispatch(call, may_ask=False)

    def _send(self, call: Call, lease: Lease) -> None:
        call.lease, call.sent_at = lease, self._loop.now
        self._leased.add(call)
        pool = call.pool = self.pools[lease.key]
        pool.load += 1
        self.held.started(call.flow)
        try:
            call.send_to(pool)
        except OSError as error:
            self.retry(call, pool, error)

    def _connect(self, chooser: Address) -> ChooserLink | None:
        link = self._link = self._context.dialer.connect(chooser, self.spec.job, self._link_closed)
        if link is not None:
            for call in self._leased:
                assert call.lease is not None
                call.ticket = link.placed(call.lease)
        return link

    def _link_closed(self) -> None:
        self._link = None
        for call in self._leased:
            call.ticket = 0

    # --- holding ---

    def _hold(self, call: Call) -> None:
        if (refusal := self._why_not_hold(call)) is not None:
            self._refuse(call, refusal)
        else:
            self._enqueue(call)
        # Also after a refusal: with a hold timeout of 0, the request must still start a replica.
        if self.held.size <= 1:
            self._context.on_held()

    def _enqueue(self, call: Call) -> None:
        self.held.add(call)
        if self.held.size > HELD_MAX:
            text = f"{HELD_MAX} requests are already waiting for a replica of {self.spec.name}"
            retry_seconds = self.expected_wait() or RETRY_AFTER_SECONDS
            surplus = self.held.surplus()
            if surplus.is_stream:  # a reset cannot name its cause
                self._context.warn(self.spec.job, f"connections were reset, because {HELD_MAX} were already waiting")
            surplus.refuse(Refusal(429, "queue_full", text, "try again later", retry_seconds))

    def _refuse(self, call: Call, refusal: Refusal) -> None:
        if call.is_counted and refusal.code == "no_ready_replica" and self._needs_room(call):
            self.meter.refused()  # the leader then makes room, as for a request that waits
        call.refuse(refusal)

    def _needs_room(self, call: Call) -> bool:
        """Return whether the leader should stop other work for this service, although the call is refused here."""
        if call.can_go_elsewhere():
            return call.is_at_main_target()  # a canary must not evict the primary that answers for it
        return not self._has_better_target(call)

    def _has_better_target(self, call: Call) -> bool:
        return call.can_go_elsewhere() or (self.is_failing and call.can_wait_elsewhere())

    def expected_wait(self) -> int | None:
        """Return the seconds until a replica should be ready; None if that is unknown."""
        left = math.ceil(self.spec.ready_at_utc - time.time())
        return left if left > 0 else None

    def _why_not_hold(self, call: Call, has_replica: bool = False) -> Refusal | None:
        name = self.spec.name
        status = f"see gpulayer job status {name}"
        if self._is_removed:
            return Refusal(503, "service_stopped", f"{name} is no longer served by this gateway", status)
        if self.spec.is_parked:
            text = f"{name} is parked: {self.spec.why_parked}" if self.spec.why_parked else f"{name} is parked"
            return Refusal(503, "service_parked", text, f"gpulayer job status {name} shows how to resume it")
        waited = self._loop.now - call.arrived_at
        if call.is_background and (self.spec.is_idle or waited >= self.spec.hold_seconds):
            text = f"{name} has had no spare capacity for this background key"
            return Refusal(429, "no_spare_capacity", text, "try again later; such a key starts no replica")
        if has_replica:
            return None
        if self._has_better_target(call):
            return Refusal(503, "no_ready_replica", f"{name} has no ready replica", status)
        if self._context.is_leaderless and not self._may_recover_without_leader(waited):
            cause = "has no leader" if self._context.has_daemon else "has no running daemon"
            text = f"{name} has no ready replica, and this node {cause}"
            return Refusal(503, "no_leader", text, "see gpulayer status, or use another node")
        if (refusal := self._why_blocked(call)) is not None:
            return refusal
        if self._is_wait_futile(call, waited):
            return timed_out(self.route, waited, self.expected_wait(), status)
        return None

    def _may_recover_without_leader(self, waited: float) -> bool:
        # Without its daemon, a worker does not learn that a starting replica has become ready.
        if self.route.is_starting and self._context.has_daemon:
            return True
        return bool(self.pools) and waited < RESTORE_SECONDS

    def _why_blocked(self, call: Call) -> Refusal | None:
        """Return a refusal if every replica that the call may use has a problem, and no other is starting."""
        pools = [pool for pool in self.pools.values() if call.replica in (None, pool.target.replica)]
        if pools and all(pool.problem for pool in pools) and not self.route.is_starting:
            return _blocked(pools[0])
        return None

    def _is_wait_futile(self, call: Call, waited: float) -> bool:
        if waited >= self.spec.hold_seconds:
            return True
        if self.spec.is_behind_long_work:
            waits_for_cpu = self.spec.may_use_cpu and call.is_counted and not call.can_wait_elsewhere()
            return not waits_for_cpu
        return self.spec.is_idle and not call.is_counted

    def _dispatch_held(self) -> None:
        """Dispatch the held calls that have a replica, a few at a time."""
        if not self._is_dispatching_held:
            self._is_dispatching_held = True
            self._dispatch_some_held()

    def _dispatch_some_held(self) -> None:
        sent = 0
        while sent < WAKE_BATCH and (found := self._next_held()) is not None:
            call, full = found
            self.held.discard(call)
            if not call.is_queued:  # the slots already pace queued calls
                sent += 1
            if call.may_proceed():
                self._dispatch(call, full=full, may_ask=not full)
        self._is_dispatching_held = sent > 0
        if sent:
            self._loop.later(WAKE_PAUSE_SECONDS, self._dispatch_some_held)

    def _next_held(self) -> tuple[Call, frozenset[str]] | None:
        """Return the next held call that may leave, and the replicas that have no slot for it."""
        now = self._loop.now
        expects_more = self.route.expects_more
        slots = self.spec.slots or (TARGET_CONCURRENCY if expects_more else 0)
        full = frozenset(key for key in self.pools if 0 < slots <= self.balancer.load(key))
        is_stalled = not expects_more and now - self._progress_at >= STALLED_SECONDS
        for calls in self.held.flows() if self.pools else ():
            for call in calls:
                excluded = self._excluded_replicas(call)
                without_slot = self._full_replicas(call) if call.is_queued else full
                if len(excluded | without_slot) < len(self.pools):
                    self._progress_at = now
                    return call, without_slot
                if len(excluded) < len(self.pools):
                    is_due = now - call.arrived_at >= self.spec.hold_seconds or (is_stalled and not call.is_queued)
                    if is_due and not call.is_background:
                        return call, frozenset()
                    if not excluded:
                        break  # every slot is taken
        return None


def _blocked(pool: Pool) -> Refusal:
    hint = "the daemon of its node is down; see gpulayer status" if pool.target.is_unsupervised else _FIREWALL_HINT
    return Refusal(502, "replica_failed", f"the gateway {pool.problem}", hint)
