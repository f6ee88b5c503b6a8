"""Call the real HTTP applications of a small cluster in process, and keep a transcript of what each request did.

    lab = Lab()
    lab.serve(lab.alice, "web")
    lab.bob.post("/v1/jobs/web/cancel")
    assert lab.transcript == snapshot

The real state machine and planner change the state. The nodes (lab_nodes.py) have no daemon, socket or process. Time
starts at 2027-01-15 08:00 UTC and passes only while a request waits, or in `Lab.wait`.

The transcript has each request, the commands that it committed, its requests to other nodes, and the whole response
except for null values. Job ids appear as `j-NAME`. After a change, run pytest with `--snapshot-update`, and read the
difference as a user would.
"""

import json
import os
import re
import secrets
import sys
import textwrap
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any, Literal

import pytest
import trio
import trio.testing
from msgspec import Struct, structs

from gpulayer import __version__
from gpulayer.api.components.changes import Changes
from gpulayer.api.logs import for_peers, reader_cache
from gpulayer.core.cluster import commands
from gpulayer.core.cluster.applied import Accepted, Rejected, error_of
from gpulayer.core.cluster.apply import apply, check
from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.model.ids import AttemptId, TokenId
from gpulayer.model.jobs.replicas.replica import Endpoint, Outcome, ReplicaStatus
from gpulayer.model.nodes.accounts import Accounts
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.gateway import Catalog
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.pki import x509
from gpulayer.shim.log_writer import LogWriter
from tests.api.lab_nodes import LabNode, Reply, call
from tests.core.cluster.states import capabilities, failed, gpu, succeeded

START_UTC = 1_800_000_000.0
HOUR = 3600.0
DAY = 24 * HOUR
ROLES = {"ada": "admin", "alice": "user", "bob": "user", "sam": "submit", "rita": "read", "carl": "consumer"}
_SHOWN_HEADERS = ("location", "cache-control", "retry-after", "age", "allow", "x-gpulayer-leads")
_LEFT_OUT_OF_COMMANDS = ("digest", "request_digest", "authority", "nonce", "ciphertext")


@cache
def _authority() -> Any:
    return x509.new_authority("c-lab")


@cache
def _modules_with(name: str) -> list[Any]:
    loaded = list(sys.modules.items())
    return [
        module
        for path, module in loaded
        if path.startswith(("gpulayer.api.", "gpulayer.optional.")) and name in vars(module)
    ]


async def _without_thread(function: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
    """The mock clock would jump to the next timeout while a thread works."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


@dataclass(frozen=True)
class Client:
    """Sends requests with one token to one node. Each method returns the decoded body."""

    lab: Lab
    name: str
    secret: str
    node: str = "gpu1"
    is_recorded: bool = True
    socket: AttemptId | Literal["admin"] | None = None
    """The unix socket through which it connects: an attempt's or the admin's. Default: the TCP port."""

    def at(self, node: str) -> Client:
        return replace(self, node=node)

    @property
    def quietly(self) -> Client:
        """For a test's preparation: the request must succeed, and stays out of the transcript."""
        return replace(self, is_recorded=False)

    def get(self, path: str, **options: Any) -> Any:
        return self.lab.request(self, "GET", path, None, **options)

    def post(self, path: str, body: object = None, **options: Any) -> Any:
        return self.lab.request(self, "POST", path, body, **options)

    def delete(self, path: str, **options: Any) -> Any:
        return self.lab.request(self, "DELETE", path, None, **options)


class Lab:
    """Nodes named gpu1, gpu2 and so on, with two GPUs each. gpu1 leads, and the others have no log."""

    def __init__(self, nodes: int = 2, *, level: int = SUPPORTED_LEVEL, directory: Path | None = None) -> None:
        self.state = ClusterState()
        self.changes = Changes()
        self.events: list[Event] = []
        self.statuses: dict[AttemptId, ReplicaStatus] = {}
        self.leader: str | None = "gpu1"
        self.authority = _authority()
        self.effects: list[tuple[str, object]] = []
        self.peer_requests: list[str] = []
        self.shows_commands_whole = True
        self.shows_peer_requests = True
        self._clock = trio.testing.MockClock(autojump_threshold=0)
        self._random = Random(0)
        self._lines: list[str] = []
        self._aliases = {__version__: "VERSION", x509.pin(self.authority.certificate_pem): "PIN"}
        self._planned: list[tuple[float, Callable[[], object]]] = []
        if directory is not None:
            self._aliases[str(directory)] = "/data"

        self.do(commands.CreateCluster(cluster_id="c-lab", feature_level=level))
        self.nodes: dict[str, LabNode] = {}
        for number in range(1, nodes + 1):
            node = LabNode(self, number, directory or Path("/nonexistent"))
            self.nodes[node.name] = node
            found = capabilities(gpu(f"GPU-{number}a", index=0), gpu(f"GPU-{number}b", index=1))
            found = structs.replace(found, accounts=Accounts())
            self.do(commands.AdmitNode(node=node.id, name=node.name, advertise=node.address, capabilities=found))
        self.do(commands.FoundTrust(authority=self.authority, key=x509.new_gossip_key(b"k" * 32)))
        self.ada, self.alice, self.bob, self.sam, self.rita, self.carl = (
            self.login(name, role) for name, role in ROLES.items()
        )

    # --- preparation ------------------------------------------------------------------------------------------------

    @property
    def now_utc(self) -> float:
        return START_UTC + self._clock.current_time()

    def wait(self, seconds: float) -> None:
        self._clock.jump(seconds)

    def do(self, command: commands.Command, *, by: str = "") -> Accepted:
        """Commit a command, or raise its rejection."""
        entry = commands.LogEntry(index=self.state.index + 1, term=1, at_utc=self.now_utc, command=command, by=by)
        applied = apply(self.state, entry)
        check(applied.state)
        self.state = applied.state
        self.events += applied.events
        for job in self.state.jobs.values():
            if job.id not in self._aliases:
                alias = f"j-{job.name}"
                while alias in self._aliases.values():
                    alias += "'"
                self._aliases[job.id] = alias
        self.changes.notify()
        if isinstance(applied.result, Rejected):
            raise error_of(applied.result)
        return applied.result

    def login(self, name: str, role: Any, *, id: str = "", **more: Any) -> Client:
        token = TokenId(id or f"t-{name}")
        secret = f"gpl_{token}"
        digest = sha256(secret.encode()).hexdigest()
        self.do(commands.CreateToken(token=token, role=role, digest=digest, user=name, **more))
        return Client(self, name, secret)

    def agent_of(self, person: Client, **more: Any) -> Client:
        created = person.quietly.post("/v1/tokens", {"role": "agent", "lasts_seconds": HOUR, **more})
        return Client(self, f"agent of {person.name}", created["token"])

    def submit(self, owner: Client, name: str, **spec: Any) -> str:
        """Submit a job, which then waits, and return its id."""
        return owner.quietly.post("/v1/jobs", {"name": name, "command": ["work"], **spec})["id"]

    def run(self, owner: Client, name: str, **spec: Any) -> str:
        id = self.submit(owner, name, **spec)
        self.settle()
        return id

    def serve(self, owner: Client, name: str, **spec: Any) -> str:
        return self.run(owner, name, kind="service", **spec)

    def ran(self, owner: Client, name: str, *, exit_code: int = 0, **spec: Any) -> str:
        id = self.run(owner, name, **spec)
        while self.job(id).is_live:
            assert any(each.assignment for each in self.job(id).replicas), f"{name} was not placed"
            self.finish(id, exit_code)
            self.settle()
        return id

    def job(self, name_or_id: str) -> Job:
        named = [job for job in self.state.jobs.values() if name_or_id in (job.id, job.name)]
        return max(named, key=lambda job: job.submitted_at_index)

    def finish(self, name: str, exit_code: int = 0, *, replica: int | None = None) -> None:
        """End a job's running instances as if their processes had exited."""
        for each in self.job(name).replicas:
            if each.assignment is not None and replica in (None, each.index):
                outcome = failed(exit_code) if exit_code else succeeded()
                exit = structs.replace(outcome.exit, ended_at_utc=self.now_utc)
                self._end(each.assignment, structs.replace(outcome, exit=exit))

    def cancel(self, name: str) -> None:
        self.do(commands.StopJob(job=self.job(name).id, reason=Reason(code="cancelled", text="cancelled")))
        self.settle()

    def write_output(self, name: str, text: str, *, replica: int = 0, run: int = 1) -> None:
        """Append to the log of a replica's current attempt, as its shim would. The lab needs a `directory`."""
        instance = self.job(name).replica(replica).assignment
        node = next(each for each in self.nodes.values() if each.id == instance.node)
        node.log_dir(instance.id).mkdir(parents=True, exist_ok=True)
        with self._without_the_host():
            writer = LogWriter(os.open(node.log_dir(instance.id), os.O_RDONLY), max_bytes=1_000_000, keep=3)
            writer.output(1, run, memoryview(text.encode()))
            writer.close()
            os.close(writer.logs_fd)

    def publish_catalog(self, **more: Any) -> None:
        for node in self.nodes.values():
            node.facade.catalog.set(Catalog(services=services_of(self.state), **more))

    def settle(self) -> None:
        """Do what the nodes and the scheduler would: end the stopped instances, and start the waiting ones."""
        for job in list(self.state.jobs.values()):
            for instance in [each for replica in job.replicas for each in replica.instances]:
                if why := job.stopping or instance.withdrawn:
                    reason = why if isinstance(why, Reason) else why.reason
                    self._end(instance, Outcome(result="cancelled", reason=reason))
        self._install_environments()
        leader = self.nodes["gpu1"]
        plan = leader.facade.planner.plan(self.state, leader.now())
        if plan.placements:
            self.do(as_command(plan))
        for node in self.nodes.values():
            for instance in self.state.assignments(node.id):
                if instance.id not in self.statuses:
                    self._start(node, instance)

    def _install_environments(self) -> None:
        references = (each for job in self.state.live_jobs() for each in job.spec.requirements.weights)
        keys = {key_of(each) for each in references if each.startswith("env://")}
        for node in self.state.nodes.values():
            if not keys <= set(node.capabilities.weights):
                self.set_capabilities(node.name, weights=tuple(sorted({*keys, *node.capabilities.weights})))

    def _start(self, node: LabNode, instance: Any) -> None:
        job = self.state.jobs[instance.replica.job]
        place = {"job": job.id, "replica": instance.replica.index, "attempt": instance.attempt}
        self.do(commands.ReplicaAccepted(**place))
        is_service = job.spec.kind == "service"
        if job.spec.checkpoint or (is_service and self.state.feature_level >= 7):
            self.do(commands.ReplicaPrepared(**place))
        port = 20000 + instance.replica.index if is_service else None
        self.statuses[instance.id] = ReplicaStatus(
            attempt=instance.id,
            state="ready",
            run=1,
            pid=4242,
            port=port,
            endpoint=Endpoint(address=node.address, port=port) if port else None,
            started_at_utc=self.now_utc,
            ready_since_utc=self.now_utc,
        )

    def _end(self, instance: Any, outcome: Outcome) -> None:
        self.statuses.pop(instance.id, None)
        job, index = instance.replica.job, instance.replica.index
        self.do(commands.ReplicaEnded(job=job, replica=index, attempt=instance.attempt, outcome=outcome, released=True))

    def set_status(self, name: str, replica: int = 0, **changes: Any) -> None:
        attempt = self.job(name).replica(replica).assignment.id
        self.statuses[attempt] = structs.replace(self.statuses[attempt], **changes)
        self.changes.notify()

    def set_capabilities(self, name: str, **changes: Any) -> None:
        known = self.state.nodes[self.nodes[name].id]
        changed = structs.replace(known.capabilities, **changes)
        self.do(commands.AdmitNode(node=known.id, name=name, advertise=known.advertise, capabilities=changed))

    def set_node(self, name: str, state: str) -> None:
        self.nodes[name].seen_as = state
        self.changes.notify()
        self.note(f"{name} has left" if state == "left" else f"{name} is {state}")

    def lose_leader(self) -> None:
        self.leader = None
        self.set_node("gpu1", "silent")

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Do something while the next request is in progress. The action itself cannot send a request."""
        self._planned.append((seconds, action))

    # --- requests ---------------------------------------------------------------------------------------------------

    def note(self, text: str) -> None:
        self._lines.append(f"# {text}\n")

    @property
    def transcript(self) -> str:
        return "\n".join(self._lines).rstrip()

    def request(
        self,
        client: Client,
        method: str,
        path: str,
        body: object,
        *,
        headers: Mapping[str, str] | None = None,
        seconds: float = 100.0,
        only: tuple[str, ...] = (),
    ) -> Any:
        """Send a request, and disconnect after `seconds`. With `only`, the transcript has just these keys."""
        sent = {"host": "localhost", **(headers or {})}
        if client.secret:
            sent["authorization"] = f"Bearer {client.secret}"
        content = b"" if body is None else json.dumps(body).encode()
        if content:
            sent["content-type"] = "application/json"
        self.effects.clear()
        self.peer_requests.clear()
        began_utc = self.now_utc
        app = self.nodes[client.node].app_at(client.socket)
        state = {"shutdown": trio.Event(), "uid": 0, "user_gid": None, "attempt": client.socket}
        reply = self._in_trio(lambda: call(app, method, path, sent.items(), content, seconds=seconds, state=state))
        document = reply.decoded()
        assert reply.status != 500, document

        if client.is_recorded:
            place = "" if client.node == "gpu1" else f" at {client.node}"
            head = f"{client.name}{place}: {method} {path} {'' if body is None else json.dumps(body)}"
            is_cut_down = only and (reply.status < 400 or only == ("code",))
            shown = {key: document[key] for key in only} if is_cut_down else document
            self._record(head, reply, shown, self.now_utc - began_utc)
        else:
            assert reply.status < 400, document
        return document

    def _in_trio(self, act: Callable[[], Awaitable[Any]]) -> Any:
        async def later(seconds: float, action: Callable[[], object]) -> None:
            await trio.sleep(seconds)
            action()
            self.changes.notify()

        async def main() -> Any:
            async with trio.open_nursery() as nursery:
                while self._planned:
                    nursery.start_soon(later, *self._planned.pop())
                result = await act()
                nursery.cancel_scope.cancel()
            return result

        with self._without_the_host():
            return trio.run(main, clock=self._clock)

    @contextmanager
    def _without_the_host(self) -> Iterator[None]:
        """Replace the clocks, the randomness, the threads and the name of the daemon's account."""
        stand_ins = {
            "token_bytes": self._random.randbytes,
            "perf_counter": self._clock.current_time,
            "admin_name": lambda uid: "sysop",
        }
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: self.now_utc)
            patch.setattr(time, "time_ns", lambda: round(self.now_utc * 1000) * 1_000_000)
            patch.setattr(secrets, "token_bytes", self._random.randbytes)
            patch.setattr(for_peers, "_readers", reader_cache.ReaderCache())
            patch.setattr(reader_cache, "KEPT_MAX", 0)  # no log stays open after a request
            patch.setattr(trio.to_thread, "run_sync", _without_thread)
            patch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
            patch.setattr(trio._core._run, "_r", Random(0))
            for name, stand_in in stand_ins.items():
                for module in _modules_with(name):
                    patch.setattr(module, name, stand_in)
            yield

    def _record(self, head: str, reply: Reply, document: Any, seconds: float) -> None:
        remarks = [f"{name}: {value}" for name, value in reply.headers if name in _SHOWN_HEADERS]
        if seconds >= 0.05:
            remarks.append(f"after {seconds:.1f}s")
        if not reply.is_complete:
            remarks.append("still open")
        status = f"{reply.status} ({', '.join(remarks)})" if remarks else str(reply.status)
        lines = sorted(set(self.peer_requests)) if self.shows_peer_requests else []
        lines += [what if detail is None else f"{what} {shown(detail)}" for what, detail in self.effects]
        if reply.is_stream:
            lines += [status, *("keepalive" if each is None else shown(each) for each in document)]
        elif isinstance(document, str):
            lines += [status, *document.splitlines()]
        else:
            lines.append(f"{status} {shown(document)}")
        wrapped = [self._wrapped(head, ""), *(self._wrapped(line, "  ") for line in lines)]
        self._lines.append("\n".join(wrapped) + "\n")

    def _wrapped(self, text: str, indent: str) -> str:
        for real, alias in self._aliases.items():
            text = text.replace(real, alias)
        text = re.sub(r'token: "(gpl[a-z]*_)?[^"]{40,}"', r'token: "\1SECRET"', text)
        return textwrap.fill(
            text, 116, initial_indent=indent, subsequent_indent="      ", break_long_words=False, break_on_hyphens=False
        )


def shown(value: Any) -> str:
    """Format a JSON value without its nulls, or a Struct without its defaults."""
    if isinstance(value, Struct):
        return f"{type(value).__name__}({', '.join(_set_fields(value))})"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {shown(each)}" for key, each in value.items() if each is not None) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(shown, value)) + "]"
    if isinstance(value, set | frozenset):
        return shown(sorted(value))
    return "BYTES" if isinstance(value, bytes) else json.dumps(value, ensure_ascii=False)


@cache
def _fields(kind: type[Struct]) -> tuple[structs.FieldInfo, ...]:
    return structs.fields(kind)


def _set_fields(struct: Struct) -> Iterator[str]:
    for field in _fields(type(struct)):
        value = getattr(struct, field.name)
        default = field.default_factory() if callable(field.default_factory) else field.default
        if value != default and field.name not in _LEFT_OUT_OF_COMMANDS:
            yield f"{field.name}={shown(value)}"
