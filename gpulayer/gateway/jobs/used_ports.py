"""Serve the loopback ports through which this node's jobs reach the services in their `--uses`.

The account is the key: a port accepts only the accounts under which its job's processes run. The daemon knows the
first one. A process may take another, as a container does whose image has a user. Its connection then waits as a
*stranger's*, while the daemon looks for that account among the job's processes.
"""

import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from gpulayer.gateway.connection import has_final_write, turn_away
from gpulayer.gateway.http.client import Clients
from gpulayer.gateway.jobs.job_port import JobPort
from gpulayer.gateway.jobs.peer_account import stamped_uid, uid_of_peer
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.tcp_relay import Relay
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.wire.gateway import UsedPort

STRANGER_SECONDS = 2.0
STRANGERS_MAX = 100


class UsedPorts:
    def __init__(
        self, loop: Loop, clients: Clients, on_stranger: Callable[[], None], warn: Callable[[JobId, str], None]
    ) -> None:
        self._loop = loop
        self._clients = clients
        self._on_stranger = on_stranger
        self._warn = warn
        self._has_filter = True
        self._sockets: dict[JobId, list[socket.socket]] = {}
        """The connections of each job, among which some may be closed."""
        self._given: dict[int, UsedPort] = {}
        self._listeners: dict[int, JobPort] = {}
        self._strangers: dict[socket.socket, tuple[int, int, Any]] = {}
        """The port, the uid and the address of each."""
        self._is_retired = False
        self._problem = ""

    @property
    def problems(self) -> list[str]:
        return [self._problem, *(each.problem for each in self._listeners.values())]

    @property
    def admitted(self) -> frozenset[tuple[int, int]]:
        """Each port on which it listens, with each uid that it accepts there."""
        listening = (port for port, listener in self._listeners.items() if listener.is_listening)
        return frozenset((port, uid) for port in listening for uid in self._given[port].uids)

    @property
    def strangers(self) -> frozenset[tuple[int, int]]:
        return frozenset((port, uid) for port, uid, _ in self._strangers.values())

    def update(self, ports: Iterable[UsedPort], *, has_filter: bool) -> None:
        self._has_filter = has_filter
        given = {each.port: each for each in ports}
        for port, old in self._given.items():
            if port not in given or given[port].service != old.service:
                if port in self._listeners and (old.service or port not in given):
                    self._listeners[port].accept_queued()  # a job may have written there just before its end
                self._close_connections(port)
        self._given = given
        self._sockets = {each.job: self._sockets.get(each.job, []) for each in given.values()}
        for sock, (port, uid, address) in list(self._strangers.items()):
            if port in self._given and uid in self._given[port].uids:
                del self._strangers[sock]
                self._serve(self._given[port], sock, address)
        self.bind()

    def bind(self) -> None:
        wanted = set() if self._is_retired else self._given.keys()
        for port in self._listeners.keys() - wanted:
            self._listeners.pop(port).move_to(0)
        for port in wanted:
            if port not in self._listeners:
                self._listeners[port] = JobPort(self._loop, partial(self._accept, port))
            self._listeners[port].move_to(port)

    def retire(self) -> None:
        self._is_retired = True
        self.bind()

    def _close_connections(self, port: int) -> None:
        for connection in list(self._clients.open):
            if not connection.is_closed and connection.sock.getsockname() == (LOOPBACK, port):
                with suppress(OSError):
                    if uid_of_peer(connection.sock, connection.sock.getpeername()) is None:
                        continue  # the peer can neither write nor read any more, so let its last bytes arrive
                connection.reset()

    def _accept(self, port: int, sock: socket.socket, address: Any) -> None:
        try:
            if (uid := uid_of_peer(sock, address)) is None:
                uid = stamped_uid(sock, address)
            self._problem = ""
        except OSError as error:
            uid = None
            self._problem = f"cannot ask the kernel which account uses a job's port (sock_diag): {error.strerror}"
        if port not in self._given:
            turn_away(sock)
        elif uid is None or uid in self._given[port].uids:
            self._serve(self._given[port], sock, address, is_known=uid is not None)
        elif len(self._strangers) < STRANGERS_MAX:
            self._strangers[sock] = port, uid, address
            self._loop.later(STRANGER_SECONDS, partial(self._refuse_stranger, sock, self._given[port]))
            self._on_stranger()
        else:
            turn_away(sock)

    def _refuse_stranger(self, sock: socket.socket, used: UsedPort) -> None:
        if self._strangers.pop(sock, None) is not None:  # otherwise it has been served
            self._refuse(used, sock, "none of the job's processes had its sender's account")

    def _serve(self, used: UsedPort, sock: socket.socket, address: Any, *, is_known: bool = True) -> None:
        clients = self._clients
        service = clients.router.services.get(used.service)
        # Without a filter, every account can connect to such a replica by itself.
        pools = service.pools.values() if service and not self._has_filter and not used.is_http else ()
        open_replica = next((pool.target.replica for pool in pools if pool.target.tunnel is None), None)
        if not is_known and open_replica is None:
            self._refuse(used, sock, "its sender had closed before the gateway could learn its account")
        elif not self._take_room(used.job, sock):
            text = f"connections were reset, because one job may have at most {clients.connections_max // 2}"
            self._warn(used.job, text)
            turn_away(sock)
        elif used.is_http:
            clients.accept(sock, address, used.service, used_port=used)
        elif service is None:
            self._refuse(used, sock, "no such service was running")
        elif clients.is_full:
            self._refuse(used, sock, f"the node's gateway had {clients.connections_max} connections")
        else:
            relay = Relay(self._loop, sock, clients.open, partial(self._note_lost_write, used))
            if not is_known:
                relay.replica, relay.may_use_tunnel = open_replica, False
            service.begin(relay)

    def _take_room(self, job: JobId, sock: socket.socket) -> bool:
        """One job gets at most half of the worker's connections, so that it cannot lock the others out."""
        most = self._clients.connections_max // 2
        sockets = self._sockets.setdefault(job, [])
        if len(sockets) >= most:
            sockets[:] = [each for each in sockets if each.fileno() >= 0]
        if len(sockets) >= most:
            return False
        sockets.append(sock)
        return True

    def _refuse(self, used: UsedPort, sock: socket.socket, why: str) -> None:
        if has_final_write(sock):
            self._note_lost_write(used, why)
        turn_away(sock)

    def _note_lost_write(self, used: UsedPort, why: str) -> None:
        self._warn(used.job, f"a write to {used.name} was dropped: {why}")
