"""Run a real gateway worker without a daemon: the test sends its routes and reads its reports."""

import http.client
import json
import socket
import sys
import threading
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path

import pytest

from gpulayer.core.gateway.traffic import TrafficTotals
from gpulayer.core.orders.messages import BEFORE_ALL
from gpulayer.gateway.listeners import listen
from gpulayer.model.access.keys import KeyRules, Limits, UseUpdate
from gpulayer.model.access.token_counts import add_rows
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.nodes.address import Address
from gpulayer.model.serving.gateway import ExposedService, GatewayKey, Route, Target
from gpulayer.node.gateway.worker_process import WorkerProcess
from gpulayer.runtime.pki import x509
from gpulayer.wire import gateway as wire
from tests.integration.daemon import SECONDS_MAX, wait_for

NODE = "n-0123456789abcdef"
KEY = "gpl_for-every-service"
AUTHORIZED = {"Authorization": f"Bearer {KEY}"}


def key_of(secret, service="", *, owner="", is_own_only=False, expires_at_utc=None, manages=False, **limits):
    """Return a key whose id is its secret without the prefix."""
    rules, digest = (
        KeyRules(owner=owner, is_own_only=is_own_only, limits=Limits(**limits), manages=manages),
        sha256(secret.encode()).hexdigest(),
    )
    return GatewayKey(digest=digest, service=service, id=secret[4:], expires_at_utc=expires_at_utc, rules=rules)


def route(name, *ports, chooser=None, is_starting=False, **options):
    """Return a route to replicas on loopback. `options` are fields of ExposedService."""
    targets = [Target(endpoint=Endpoint(address="127.0.0.1", port=port), replica=at) for at, port in enumerate(ports)]
    service = ExposedService(job=f"j-{name}", name=name, **{"replica_end": len(ports)} | options)
    return Route(service=service, targets=tuple(targets), chooser=chooser, is_starting=is_starting)


def make_trust(directory: Path, names=("127.0.0.1",)):
    """Create a CA and a node's certificate, and return their paths for WorkerSettings.trust."""
    authority, keys = x509.new_authority("c-0123456789abcdef"), x509.new_key_pair()
    pem = x509.issue(authority, NODE, "c-0123456789abcdef", keys.public_pem, names, member_as_of=BEFORE_ALL)
    files = {"node.pem": pem, "node.key": keys.private_pem, "ca.pem": authority.certificate_pem}
    for name, text in files.items():
        (directory / name).write_text(text)
    return tuple(str(directory / name) for name in files)


class Response:
    def __init__(self, response):
        self.status, self.headers, self.body = response.status, response.headers, response.read()

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def code(self):
        return self.json.get("error", self.json)["code"]

    @property
    def seen_headers(self):
        """The headers that tests/gateway/replica.py received, by lowercase name."""
        return {name.lower(): value for name, value in self.json["headers"]}


def request(port, method, path, body=None, headers=AUTHORIZED):
    """Send one request over a new connection. A dict is sent as JSON."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers)
        return Response(connection.getresponse())


def private_python(directory: Path) -> Path:
    """Return a PYTHONHOME that only this account can read, as one in root's home is."""
    home = directory / "private" / "python"
    home.parent.mkdir(mode=0o700, exist_ok=True)
    home.symlink_to(sys.base_prefix)
    return home


class Gateway:
    """`settings` are fields of WorkerSettings. Gateways with the same `trust` can choose for each other.

    Once it has started, the worker cannot read its interpreter's files. So every test also finds a late import.
    """

    def __init__(self, directory: Path, **settings):
        self.notices, self.statuses = [], []
        self.batches, self.acknowledges = {}, True
        self.demand = {}
        self.default_key = key_of(KEY)
        self.is_frozen = False
        """Sends no heartbeats, like a daemon that hangs."""
        self._sending = threading.Lock()
        made = wire.WorkerSettings(version="test", bind="127.0.0.1", advertise="127.0.0.1", port=0, **settings)
        with listen("127.0.0.1", 0) as http_socket, listen("127.0.0.1", 0) as chooser:
            self.port, self.address = http_socket.getsockname()[1], Address(*chooser.getsockname())
            """`address` is for `route(chooser=…)`."""
            self._python = private_python(directory)
            with pytest.MonkeyPatch.context() as variables:
                variables.setenv("PYTHONHOME", str(self._python))
                self.worker = WorkerProcess.start(directory, made, 0, [http_socket, chooser])
        self.process = self.worker.process
        self.control = socket.socket(socket.AF_UNIX)
        self.used_keys = []
        self.control.connect(str(self.worker.path))
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        reader = wire.FrameReader(wire.FromWorker)
        with suppress(OSError):
            while data := self.control.recv(65536):
                self._python.unlink(missing_ok=True)  # for a worker that keeps this account
                for message in reader.feed(data):
                    if isinstance(message, wire.UseTaken):
                        self._take_use(message.report)
                    else:
                        (self.notices if isinstance(message, wire.Notice) else self.statuses).append(message)
                if not self.is_frozen:
                    self._send(None)

    def _take_use(self, report):
        self.demand |= report.demand
        if report.batch is not None:
            self.used_keys += report.batch.used_at_utc
            self.batches[report.batch.number] = report.batch.rows
            if self.acknowledges:
                self.give(UseUpdate(counted={report.worker: report.batch.number}))

    def give(self, update):
        self._send(wire.UseGiven(update))

    def counts(self):
        """Return the token counts that the worker has reported, by account."""
        return add_rows({}, (row for rows in list(self.batches.values()) for row in rows.items()))

    def _send(self, message):
        with self._sending:
            self.control.sendall(wire.frame(message))

    def set_routes(self, *routes, keys=(), **others):
        """Replace the routes, and wait until the worker uses them. KEY is always valid."""
        before = self.statuses[-1].updates if self.statuses else 0
        others.setdefault("members", frozenset([NODE]))
        self._send(wire.Routes(routes=routes, keys=(self.default_key, *keys), **others))
        wait_for(lambda: self.statuses and self.statuses[-1].updates > before, what=self.stderr)

    def request(self, method, path, body=None, headers=AUTHORIZED):
        return request(self.port, method, path, body, headers)

    def get(self, path, headers=AUTHORIZED):
        return self.request("GET", path, None, headers)

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=SECONDS_MAX)

    def load(self, name):
        """Return a new report about an autoscaled service."""
        count = len(self.statuses)
        wait_for(lambda: len(self.statuses) > count)
        return next(load for load in self.statuses[-1].loads if load.job == f"j-{name}")

    def totals(self):
        """Return the sum of all reports so far, as a daemon has it."""
        totals = TrafficTotals()
        for status in list(self.statuses):
            totals.add(status.traffic, status.rejected)
            totals.add_models(status.models)
        return totals

    def record_of(self, response):
        """Wait for the record of a request."""
        id = response.headers["X-Request-Id"].encode()
        return wait_for(lambda: [each for status in self.statuses for each in status.requests if each.id == id])[0]

    def stderr(self):
        return self.worker.path.with_suffix(".stderr").read_text()

    def bugs(self):
        return [notice.details["traceback"] for notice in self.notices if notice.event == "internal_error"]

    def end(self):
        self.process.kill()
        self.process.wait()
        self.control.close()
        assert not self.bugs(), self.bugs()[0]
        assert not self.stderr()
