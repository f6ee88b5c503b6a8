"""A program cannot tell a relayed TCP connection from a direct one, except by its delay. The workers are real."""

import os
import re
import resource
import select
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from gpulayer.gateway.replicas.service import HELD_MAX
from gpulayer.gateway.worker import SPARE_DESCRIPTORS
from gpulayer.model.serving.gateway import Tunnel
from gpulayer.wire.gateway import UsedPort
from tests.compat.release import extract
from tests.gateway.harness import NODE, make_trust, route
from tests.gateway.sockets import read_all, read_until
from tests.gateway.stream_scripts import differences, play, script_of
from tests.integration.daemon import SECONDS_MAX, standing_still, wait_for
from tests.own_ports import free_port
from tests.suite import simulator_seeds


class Setting:
    """A service `db`, whose replica is a listening socket of the test, and a port that leads to it."""

    def __init__(self, make_gateway, trust, option, nodes):
        self._make_gateway = partial(make_gateway, trust=trust)
        self._option, self._nodes = option, nodes
        self.near, self.far, self.listener = self._make_gateway(), None, None
        self.port = free_port()
        self.start_replica()

    def start_replica(self, **options):
        """Replace the replica, and if its node was lost, that too."""
        if self.listener is not None:
            self.listener.close()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.settimeout(SECONDS_MAX)
        self.target = route("db", self.listener.getsockname()[1]).targets[0]
        if self._nodes == 2:
            if self.far is None or self.far.process.poll() is not None:
                self.far = self._make_gateway()
            run = str(self.target.endpoint)
            self.far.set_routes(own_runs={run: self.target.endpoint})
            self.target = replace(self.target, tunnel=Tunnel(node=NODE, gateway=self.far.address, run=run))
        self.publish(**options)

    def lose_replicas_node(self):
        """tests/hosts/test_streams.py cuts a real link instead."""
        self.far.process.kill()
        self.far.process.wait()

    def publish(self, *, is_ready=True, uid=None, has_filter=True, **options):
        is_used = self._option == "--uses"
        service = route("db", is_http=False, tcp_port=None if is_used else self.port, **options)
        uids = frozenset([os.geteuid() if uid is None else uid])
        used = UsedPort(port=self.port, name="db", is_http=False, uids=uids, service="j-db", job="j-app")
        self.near.set_routes(
            replace(service, targets=(self.target,) if is_ready else ()),
            used_ports=(used,) if is_used else (),
            has_leader=True,
            has_filter=has_filter,
        )

    def write_and_close(self, text):
        with standing_still({self.near.process.pid}), self.connect() as client:  # so that it sees no account
            client.sendall(text)

    def wait_for_warning(self):
        return wait_for(lambda: [each for status in self.near.statuses for each in status.dropped])

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=SECONDS_MAX)

    def accept(self):
        sock, _ = self.listener.accept()
        sock.settimeout(SECONDS_MAX)
        return sock


@pytest.fixture
def make_setting(make_gateway, tmp_path):
    made = []

    def make(option="--uses", nodes=1):
        made.append(Setting(make_gateway, make_trust(tmp_path), option, nodes))
        return made[-1]

    yield make
    for setting in made:
        setting.listener.close()


@pytest.mark.randomized
@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("option", ["--uses", "--expose-port"])
def test_both_ends_see_what_they_see_on_a_direct_connection(make_setting, option, nodes):
    setting = make_setting(option, nodes)
    failed = {}
    for seed in simulator_seeds(gate=25, full=500):
        script = script_of(seed, may_lose_host=nodes == 2)
        # A lost host's connection fails in the end, as after a reset.
        is_lost = script.server.ending == "lose its host"
        as_reset = script._replace(server=script.server._replace(ending="reset")) if is_lost else script
        with socket.create_server(("127.0.0.1", 0)) as listener:
            direct = play(as_reset, partial(socket.create_connection, listener.getsockname()), listener)

        setting.start_replica(hold_seconds=0)  # so that the script meets no late connection of the previous one
        relayed = play(
            script, setting.connect, setting.listener, setting.lose_replicas_node, must_be_known=option == "--uses"
        )
        if found := differences(script, direct, relayed):
            failed[seed] = script, found
    assert not failed


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("is_client_first", [True, False])
def test_the_end_of_one_half_leaves_the_other_open(make_setting, nodes, is_client_first):
    setting = make_setting(nodes=nodes)
    with setting.connect() as client, setting.accept() as server:
        first, second = (client, server) if is_client_first else (server, client)
        first.shutdown(socket.SHUT_WR)
        assert second.recv(1) == b""
        second.sendall(b"still open")
        second.close()
        assert read_all(first) == b"still open"


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_worker_that_is_killed_resets_both_ends(make_setting, nodes):
    setting = make_setting(nodes=nodes)
    with setting.connect() as client, setting.accept() as server:
        server.sendall(b"part")
        read_until(client, b"part")
        setting.near.process.kill()
        for end in (client, server):
            with pytest.raises(ConnectionResetError):
                end.recv(1)


@pytest.mark.parametrize("option", ["--uses", "--expose-port"])
@pytest.mark.parametrize("state", [{"hold_seconds": 0.1}, {"is_parked": True}], ids=["not ready", "parked"])
def test_a_client_that_reaches_no_replica_gets_a_reset(make_setting, option, state):
    setting = make_setting(option)
    setting.publish(is_ready=False, **state)
    with pytest.raises(ConnectionResetError), setting.connect() as client:
        client.recv(1)


def test_a_client_of_another_account_gets_a_reset(make_setting):
    setting = make_setting()
    setting.publish(uid=os.geteuid() + 1)
    with pytest.raises(ConnectionResetError), setting.connect() as client:
        client.recv(1)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_held_write_arrives_although_its_client_is_long_gone(make_setting, nodes):
    """The kernel forgets a closed socket after a minute, and then answers the gateway's probe with a reset."""
    setting = make_setting("--expose-port", nodes)
    setting.publish(is_ready=False)
    with setting.connect() as client:
        client.sendall(b"hits:1")
        client.shutdown(socket.SHUT_WR)
        wait_for(lambda: any(load.held for load in setting.near.statuses[-1].loads))
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    setting.publish()
    with setting.accept() as server:
        assert read_all(server) == b"hits:1"


def test_without_a_filter_a_write_of_an_unknown_account_reaches_a_replica_on_the_same_node(make_setting):
    setting = make_setting()
    setting.publish(has_filter=False)
    setting.write_and_close(b"hits:1")
    assert read_all(setting.accept()) == b"hits:1"


@pytest.mark.parametrize(
    ("nodes", "state"),
    [(1, {}), (2, {"has_filter": False}), (1, {"has_filter": False, "is_ready": False})],
    ids=["with a filter", "on another node", "not ready"],
)
def test_any_other_write_of_an_unknown_account_is_dropped_and_its_job_is_told(make_setting, nodes, state):
    setting = make_setting(nodes=nodes)
    setting.publish(**state)
    setting.write_and_close(b"hits:1")
    why = "its sender had closed before the gateway could learn its account"
    assert setting.wait_for_warning() == [("j-app", f"a write to db was dropped: {why}")]
    assert not select.select([setting.listener], [], [], 0)[0]


def test_a_job_is_told_of_a_held_write_that_no_replica_has_taken(make_setting):
    setting = make_setting()
    setting.publish(is_ready=False)
    with setting.connect() as client:
        client.sendall(b"hits:1")
        client.shutdown(socket.SHUT_WR)
        wait_for(lambda: any(load.held for load in setting.near.statuses[-1].loads))
    setting.publish(is_ready=False, is_parked=True)
    assert setting.wait_for_warning() == [("j-app", "a write to db was dropped: db is parked")]


def test_one_job_gets_at_most_half_of_a_workers_connections(make_setting):
    setting = make_setting()
    # The worker may have given up root, and only its own account may lower its limits.
    pid = setting.near.process.pid
    uid = int(re.search(r"Uid:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    account = {} if uid == os.geteuid() else {"user": uid, "group": uid}
    subprocess.run(["prlimit", f"--pid={pid}", "--nofile=240"], check=True, **account)
    setting.publish()
    with ExitStack() as connections:
        for _ in range((240 - SPARE_DESCRIPTORS) // 4):
            client = connections.enter_context(setting.connect())
            server = connections.enter_context(setting.accept())
        with pytest.raises(ConnectionResetError), setting.connect() as surplus:
            surplus.recv(1)
        assert setting.wait_for_warning() == [("j-app", "connections were reset, because one job may have at most 10")]
        assert setting.near.get("/v1/models").status == 200

        client.close()
        assert read_all(server) == b""
        wait_for(lambda: setting.near.totals().by_service)
        with setting.connect(), setting.accept():
            pass


def test_a_service_is_told_when_held_connections_are_refused(make_setting):
    setting = make_setting("--expose-port")
    setting.publish(is_ready=False)
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with ExitStack() as connections:
        for _ in range(HELD_MAX + 1):
            with suppress(ConnectionResetError):
                connections.enter_context(setting.connect())
        assert setting.wait_for_warning() == [("j-db", "connections were reset, because 1000 were already waiting")]


def test_only_an_idle_connection_is_reset_and_only_while_it_keeps_its_service_down(make_setting):
    cases = {"idle": {}, "querying": {}, "chosen": {"has_drain_timeout": True}, "unready": {"awaited": ()}, "spare": {}}
    cases["reading"] = {}
    clients = {}
    with ExitStack() as connections:
        for name in reversed(cases):  # so that the idle one is due last
            setting = make_setting()
            client = clients[name] = connections.enter_context(setting.connect())
            server = connections.enter_context(setting.accept())
            for sender, reader in [(client, server), (server, client), (client, server)][
                : 3 if name == "querying" else 2
            ]:
                sender.sendall(b"!")
                assert reader.recv(1) == b"!"
            if name == "reading":  # the kernel takes all of it from the gateway, but not all fits at the client
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                server.sendall(bytes(300_000))
            setting.target = replace(route("db", 1).targets[0], attempt=2)
            setting.publish(is_ready=name == "spare", **{"awaited": ((0, 0),)} | cases[name])
        with pytest.raises(ConnectionResetError):
            clients.pop("idle").recv(1)
        reading = clients.pop("reading")
        assert select.select(clients.values(), [], [], 0.5)[0] == []
        assert len(reading.makefile("rb").read(300_000)) == 300_000


@pytest.mark.full
@pytest.mark.parametrize("earlier", [0, 1], ids=["the caller's", "the replica's"])
def test_a_tunnel_works_while_one_of_its_gateways_is_not_upgraded(make_gateway, tmp_path, earlier):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={extract("0.10.0").directory} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    pythons = [str(python) if each == earlier else sys.executable for each in range(2)]

    def make(**settings):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", pythons.pop(0))
            return make_gateway(**settings)

    setting = Setting(make, make_trust(tmp_path), "--uses", 2)
    with setting.listener:
        with setting.connect() as client, setting.accept() as server:
            client.sendall(b"question")
            client.shutdown(socket.SHUT_WR)
            assert server.makefile("rb").read() == b"question"
            server.sendall(b"answer")
            server.shutdown(socket.SHUT_WR)
            assert read_all(client) == b"answer"
        with setting.connect() as client, setting.accept() as server:
            server.sendall(b"part")
            read_until(client, b"part")
            server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            server.close()
            with pytest.raises(ConnectionResetError):
                client.recv(1)
