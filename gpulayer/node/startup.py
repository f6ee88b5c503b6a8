"""Run `gpulayer up`: validate the configuration, bootstrap or join a cluster, open the stores and run the daemon.

`run` loads the configuration, and `_main` opens the data directory, binds the ports and joins if necessary. `run_node`
then opens the Raft log and runs daemon.py until it stops. If the host's address has changed meanwhile (`is_moving`),
the process executes itself again. Replicas keep running after a stop, unless `stop_replicas` is set or the host shuts
down: each has its own parent process, the *shim*.

optional/local/node.py also calls `run_node`, for a *private node*: the temporary one of `submit --target local`,
without peers. In a `Membership`, `is_voter` means that the Raft log is stored here, and `copies` counts the other nodes
that have it.
"""

import gpulayer.runtime.observe.without_rich  # noqa: F401

# isort: split
import gc
import logging
import os
import resource
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Literal, NoReturn

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.server import BoundSockets, bind_sockets, bind_user_socket
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.consensus.startup import judge_log
from gpulayer.files import own_daemon_record
from gpulayer.files.atomic import atomic_write
from gpulayer.files.jobs.slurm_package import slurm_package
from gpulayer.files.text import read_text
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.reasons.reason import Reason
from gpulayer.node import last_start, own_stop
from gpulayer.node.config import Config, UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.node.daemon import SHUTDOWN_SECONDS, Daemon
from gpulayer.node.membership.advertise import note_own_address, own_address, warn_if_withdrawn
from gpulayer.node.membership.join import Applicant, join, keep, way_in
from gpulayer.node.membership.roll_call import answer_roll_calls
from gpulayer.node.membership.wipe import forget_cluster_if_left
from gpulayer.node.raft.raft_server import RaftCallbacks, RaftServer
from gpulayer.node.raft.snapshots import TRAILING_ENTRIES
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.terminal_summary import summarize
from gpulayer.runtime.accelerators.declared import declared_accelerators, declared_drivers
from gpulayer.runtime.accelerators.device_files import ISOLATION_HINT, isolation_error
from gpulayer.runtime.accelerators.survey import DriverQuery, survey
from gpulayer.runtime.host.allocator import return_large_blocks
from gpulayer.runtime.host.detect import detect_host
from gpulayer.runtime.host.load import ReservableSpace
from gpulayer.runtime.net.handshake import ask_to_join
from gpulayer.runtime.net.peer_sockets import PeerSockets, bind_peer_sockets
from gpulayer.runtime.observe.logging_setup import configure_logs
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.secret_keys import parse_key_file
from gpulayer.runtime.process.shim_link import lock_holders
from gpulayer.runtime.storage.data_dir import (
    ABANDONED,
    DataDir,
    Membership,
    check_cluster,
    membership,
    open_data_dir,
)
from gpulayer.runtime.storage.event_store import open_event_store
from gpulayer.runtime.storage.last_failure import note_failure
from gpulayer.runtime.storage.local_run_dirs import end_shims
from gpulayer.runtime.storage.mounts import missing_disk
from gpulayer.runtime.storage.raft_store import LogDamaged
from gpulayer.runtime.storage.usage_ledger import UsageLedger
from gpulayer.runtime.timing import consensus_profile
from gpulayer.runtime.weights.protection import release_sets
from gpulayer.system.imports import finish_imports
from gpulayer.wire.peer.join_secret import parse_join_secret

log = structlog.get_logger()

MOUNT_POLL_SECONDS = 1.0
# In place of an exit code: the host has a new address.
_START_AGAIN = -1
_STARTED_AGAIN = "GPULAYER_STARTED_AGAIN"
# The GIL switch interval. The event loop competes with log reader threads several times per request: with 100 readers,
# a status takes 60 ms at Python's default of 5 ms, and 9 ms at this value.
SWITCH_SECONDS = 0.0005
# New objects per garbage collection. At Python's default of 700, loading a large state walks it many times over.
OBJECTS_PER_COLLECTION = 20_000
# Libraries import these inside functions.
_AT_FIRST_USE = ("cryptography.hazmat.backends.openssl", "httpcore")


def run(options: UpOptions) -> int:
    """Run the daemon and return its exit code. Raise a GpulayerError if it cannot start."""
    _prepare_interpreter()
    # A signal that the parent blocked could never stop the daemon.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    if os.environ.pop(_STARTED_AGAIN, ""):
        # These are for the first start only. The token may have come from a pipe.
        options = replace(options, abandon_state=False, join_token_file=None)
    environment = dict(os.environ)
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    config = load_config(options, os.environ, uid=os.getuid())
    config = replace(config, has_flags=last_start.has_options(options))
    try:
        code = _run(config)
    except GpulayerError as error:
        if error.code != "data_dir_in_use":
            note_failure(config.data_dir, Reason(code=error.code, text=error.message, hint=error.hint))
        raise
    except Exception as error:
        hint = "its log has the traceback; please report it"
        note_failure(config.data_dir, Reason(code="internal", text=type(error).__name__, hint=hint))
        raise
    if code == _START_AGAIN:
        resource.setrlimit(resource.RLIMIT_NOFILE, open_files)
        _start_again(environment)
    return code


def _prepare_interpreter() -> None:
    slurm_package()  # reads the installed files, which may be gone or of another release later
    finish_imports(*_AT_FIRST_USE)
    return_large_blocks()
    gc.freeze()  # the modules
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    gc.enable()
    sys.setswitchinterval(SWITCH_SECONDS)


def _start_again(environment: dict[str, str]) -> NoReturn:
    """Replace this process, so that it also works without a service manager."""
    arguments = sys.argv[1:]
    is_executable = getattr(sys, "frozen", False)
    program = sys.argv[:1] if is_executable else [sys.executable, *sys.orig_argv[1 : -len(arguments)]]
    os.execvpe(program[0], [*program, *arguments], environment | {_STARTED_AGAIN: "1"})


def _run(config: Config) -> int:
    if path := config.join_secret_file:
        config = replace(config, join_secret=parse_join_secret(read_text(path, "join_secret_file"), path))
    if path := config.secrets_key_file:
        config = replace(config, secrets_keys=parse_key_file(read_text(path, "secrets_key_file"), path))
    if config.isolates_gpus and (error := isolation_error(config.cgroups)):
        raise Refused(f"gpu_isolation is on, but {error}", hint=ISOLATION_HINT)
    # Override the parent's umask: the owner must have full access, and other users none.
    os.umask(0o077)
    if config.log_level == "debug":
        configure_logs(config.log_format, least=logging.DEBUG)
    elif config.log_format == "auto" and os.isatty(2):
        configure_logs("text", summarize=summarize)
    else:
        configure_logs(config.log_format)
    notifier = ServiceNotifier(os.environ)
    _wait_for_disk(config.data_dir, notifier)
    if _is_in_background():
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # it must outlast its terminal
    return trio.run(_main, config, notifier)


def _wait_for_disk(data_dir: Path, notifier: ServiceNotifier) -> None:
    if missing := missing_disk(data_dir):
        log.warning("data_dir.waiting", reason=missing.text, hint=missing.hint)
        notifier.send(f"STATUS={missing.text}")
    while missing_disk(data_dir):
        time.sleep(MOUNT_POLL_SECONDS)


def _is_in_background() -> bool:
    """Return whether a shell in a terminal has started this process with `&`."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) != os.getpgrp()
    return False


async def _main(config: Config, notifier: ServiceNotifier) -> int:
    # Validate before touching the disk.
    declared_accelerators(config.accelerators, node_id=NodeId("n-0"))
    with (
        open_data_dir(config.data_dir, abandon_state=config.abandon_state) as data,
        bind_sockets(unix_path=data.path / SOCKET_NAME, host=config.bind, port=config.api_port) as bound,
        _with_user_socket(config, bound) as sockets,
        _peer_sockets(config, data) as peers,
    ):
        for text in data.warnings:
            log.warning("data_dir.changed", text=text)
        if config.abandon_state:
            await trio.to_thread.run_sync(_end_what_was_abandoned, data.path)
        forget_cluster_if_left(data.path)
        last_start.note_start(data.path, has_options=config.has_flags)
        own_daemon_record.note_start(data.path)
        config = replace(config, follows_address=not config.advertise and not config.stop_replicas)
        if peers is not None and way_in(config, data) == "join":
            notifier.send("STATUS=joining the cluster")
            config = await _join(config, data, peers)
        if config.advertise:
            warn_if_withdrawn(config.advertise, data.path)
            note_own_address(config.advertise, data.path)
        else:
            config = replace(config, advertise=await own_address(config, data.path))
        try:
            stop_on_signal = partial(_stop_on_signal, data.path)
            return await run_node(
                _with_name_in_cluster(config, data), data, sockets, peers, notifier, beside=stop_on_signal
            )
        finally:
            if config.stop_replicas:
                log.info("daemon.replicas_stopped", replicas=end_shims(data.path))


def set_state_aside(data_dir: Path) -> tuple[str, ...]:
    """Do the work of --abandon-state without starting a daemon, and describe it."""
    with open_data_dir(data_dir, abandon_state=True) as data:
        _end_what_was_abandoned(data.path)
        return data.warnings


def _end_what_was_abandoned(data_dir: Path) -> None:
    """Stop the replicas of an abandoned state, which would otherwise hold their GPUs unsupervised."""
    for path in sorted(data_dir.glob(f"{ABANDONED}*")):
        if ended := end_shims(path):
            log.warning("data_dir.runs_ended", path=str(path), replicas=ended)


@contextmanager
def _with_user_socket(config: Config, sockets: BoundSockets) -> Iterator[BoundSockets]:
    if not config.user_group:
        yield sockets
        return
    with bind_user_socket(Path(config.user_socket), config.user_group) as (bound, gid):
        yield replace(sockets, for_users=bound, user_gid=gid)


@contextmanager
def _peer_sockets(config: Config, data: DataDir) -> Iterator[PeerSockets | None]:
    """Bind the peer port. Port 0 prefers the previous run's, so that peers find it after a full restart."""
    if config.peer_port is None:
        yield None
        return
    # "::" means both address families.
    hosts = ("0.0.0.0", "::") if config.bind == "::" else (config.bind,)
    path = data.path / "peer-port"
    last = _port_in(path)
    with ExitStack() as stack:
        bound = None
        if last and config.peer_port == 0:
            try:
                bound = stack.enter_context(bind_peer_sockets(hosts, last))
            except GpulayerError as error:
                text = f"{error.message}; using another port, although the other nodes know this node by the old one"
                log.warning("peer_port.changed", text=text, hint="set a fixed --peer-port")
        bound = bound or stack.enter_context(bind_peer_sockets(hosts, config.peer_port))
        if bound.port != last:
            try:
                atomic_write(path, b"%d\n" % bound.port)
            except OSError as error:  # a full disk must not stop supervision
                log.warning("peer_port.not_written", path=str(path), reason=error.strerror)
        yield bound


def _port_in(path: Path) -> int:
    """Return the stored port, or 0 if there is no valid one."""
    try:
        port = int(path.read_bytes()[:8])
    except OSError, ValueError:
        return 0
    return port if 0 < port < 65536 else 0


async def _join(config: Config, data: DataDir, peers: PeerSockets) -> Config:
    """Join a cluster and return the updated configuration, or return it unchanged if this node is to bootstrap one."""
    credential = config.join_token or config.join_secret
    assert credential is not None
    bootstrap = config.bootstrap if membership(data.path) is None and config.join_token is None else ()
    keys = TrustFiles(data.path).joining_key()
    applicant = Applicant(
        node=data.node_id,
        name=config.name,
        name_is_derived=config.name_is_derived,
        advertise=config.advertise,
        peer_port=peers.port,
        bind=config.bind,
        api_names=(config.name,),
        capabilities=await trio.to_thread.run_sync(_detect_capabilities, config, data.path),
        keys=keys,
    )
    rng = Random(secrets.randbits(64))
    joined = None
    met = trio.Event()
    try:
        async with trio.open_nursery() as nursery:
            if config.join_secret is not None and config.name in bootstrap:
                for bound in peers.datagrams.by_family.values():
                    nursery.start_soon(answer_roll_calls, bound, config.join_secret, config.name, met)
            joined = await join(
                applicant, config.seeds, credential, rng=rng, ask=ask_to_join, bootstrap=bootstrap, met_cluster=met
            )
            nursery.cancel_scope.cancel()
    except* GpulayerError as group:
        raise next(iter(_leaves(group))) from None
    if joined is None:
        TrustFiles(data.path).has_joined()
        return config
    keep(data, joined, keys)
    return replace(config, name=joined.accepted.name, advertise=joined.advertise)


def _detect_capabilities(config: Config, data_dir: Path) -> Capabilities:
    """Detect the host's capabilities for the join request. The daemon detects them again."""
    found = survey(
        DriverQuery(),
        data_dir=data_dir,
        declared=config.accelerators,
        excluded=config.devices_excluded,
        foreign_processes=config.foreign_processes,
    )
    host = detect_host(data_dir)
    return Capabilities(
        accelerators=tuple(each.device for each in found.devices if each.state != "excluded"),
        cpus_milli=config.cpus_milli or host.cpus_milli,
        memory_mib=config.memory_mib or host.memory_beside(found.unified_memory_mib),
        labels=config.all_labels,
        undetected=(*host.undetected, *found.undetected),
        gpu_detect=found.gpu_detect,
        drivers=tuple(
            sorted({**declared_drivers(config.accelerators), **dict(host.drivers), **dict(found.drivers)}.items())
        ),
        disk_mib=host.disk_mib,
        disk_usable_mib=config.disk_mib or ReservableSpace(host.disk_free_mib).mib,
        volumes=config.volumes,
        numa=host.numa,
    )


def _with_name_in_cluster(config: Config, data: DataDir) -> Config:
    """Return the configuration with the name under which the cluster knows this node."""
    member = membership(data.path)
    # A node with the only copy of the log can commit its own rename.
    may_rename = member is not None and member.is_voter and not member.copies and not config.name_is_derived
    if member is not None and member.name and member.name != config.name and not may_rename:
        if not config.name_is_derived:
            text = (
                f"this node is configured as {config.name} (`name` or --name), but keeps the name {member.name} "
                f"that it has in the cluster. Set the name to {member.name} or omit it; to rename the node, run "
                "gpulayer leave and join again"
            )
            log.warning("name.not_taken", text=text)
            config = replace(config, warnings=(*config.warnings, text))
        config = replace(config, name=member.name)
    return config


async def run_node(
    config: Config,
    data: DataDir,
    sockets: BoundSockets,
    peers: PeerSockets | None,
    notifier: ServiceNotifier,
    *,
    beside: Callable[[NodeFacade], Awaitable[None]],
) -> int:
    """Open the stores and run a node, with `beside` to request the stop. A private node has no `peers`."""
    assert config.advertise, "the address is chosen by now"
    member = membership(data.path)
    events = await open_event_store(data.path / "events.db")
    usage = UsageLedger(data.path)

    async def flush() -> None:
        await events.flush()
        await usage.flush()

    raft = RaftServer(
        data.path / "log.db",
        own=data.node_id,
        epoch=data.epoch,
        cluster_id=member.cluster_id if member is not None else "",
        callbacks=RaftCallbacks(now_utc=time.time, on_events=events.add, before_snapshot=flush, on_holds=usage.follow),
        snapshot_every=config.snapshot_every,
        disk_free_min_mib=config.disk_free_min_mib,
        profile=consensus_profile(Profile(trailing=TRAILING_ENTRIES)),
    )
    try:
        if member is None or member.is_voter:
            await _open_log(raft, data, member)
        if raft.has_log and raft.missing:
            then = "the other voters will resend them"
            if raft.is_alone:
                then = "the node continues without them, so check that your latest changes took effect"
                config = replace(config, warnings=(*config.warnings, f"{raft.missing}; {then}"))
            hint = f"{then}; check the disk and the kernel log (dmesg)"
            log.error("voter.log_shortened", reason=raft.missing, hint=hint)
        daemon = Daemon(config, data, raft, events, usage, _raise_open_files_limit())
        await _run_daemon(daemon, sockets, peers, notifier, beside)
    finally:
        await _close_shielded(raft.close)
        await _close_shielded(events.close)
    forget_cluster_if_left(data.path)
    if not lock_holders(data.path / "sandboxes"):
        release_sets(config.weights_dir or data.path / "weights")
    log.info("daemon.stopped")
    return _START_AGAIN if daemon.is_moving else 0


async def _open_log(raft: RaftServer, data: DataDir, member: Membership | None) -> None:
    """Open the existing log or create a new cluster's. Give up a lost or damaged log that other nodes can replace."""
    has_others = member is not None and member.copies > 0
    found: Literal["ours", "missing", "foreign", "unreadable"] = "ours"
    damage: LogDamaged | None = None
    try:
        await raft.open(may_bootstrap=not has_others)
        if member is not None and raft.cluster_id != member.cluster_id:
            found = "foreign" if raft.cluster_id else "missing"
    except LogDamaged as error:
        found = "unreadable"
        damage = error
    action = judge_log(found, has_other_copies=has_others, is_truncated=bool(raft.missing), is_sole_voter=raft.is_alone)
    if action == "use":
        return
    if action == "refuse_to_start":
        if damage is not None:
            raise damage
        check_cluster(data, raft.cluster_id)
    reason = damage.message if damage is not None else raft.missing
    log.error(
        "voter.log_lost",
        path=str(data.path / "log.db"),
        reason=reason if action == "set_aside" else "the file is missing",
        hint=(
            "this node cannot vote until the others have replaced it; its replicas keep running. If it was the only "
            "voter, run gpulayer cluster recover on a standby"
        ),
    )
    await raft.discard(is_lost=True, keeps_copy=action == "set_aside")


async def _run_daemon(
    daemon: Daemon,
    sockets: BoundSockets,
    peers: PeerSockets | None,
    notifier: ServiceNotifier,
    beside: Callable[[NodeFacade], Awaitable[None]],
) -> None:
    refused: list[GpulayerError] = []
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beside, daemon.facade)
            await daemon.run(sockets, peers, notifier)
            nursery.cancel_scope.cancel()
    except* GpulayerError as group:
        # An error for the user, such as a full disk, rather than a crash.
        refused = _leaves(group)
    if refused:
        raise refused[0]


def _leaves(group: BaseExceptionGroup[GpulayerError]) -> list[GpulayerError]:
    found: list[GpulayerError] = []
    for each in group.exceptions:
        found += _leaves(each) if isinstance(each, BaseExceptionGroup) else [each]
    return found


async def _close_shielded(close: Callable[[], Awaitable[None]]) -> None:
    with trio.CancelScope(shield=True, deadline=trio.current_time() + SHUTDOWN_SECONDS):
        await close()


async def _stop_on_signal(data_dir: Path, node: NodeFacade) -> None:
    """Stop on SIGTERM, SIGINT or SIGHUP, unless nohup has set SIGHUP to be ignored."""
    wanted = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        wanted.append(signal.SIGHUP)
    with trio.open_signal_receiver(*wanted) as received:
        async for number in received:
            log.info("daemon.signalled", signal=signal.Signals(number).name)
            await own_stop.note_signal(data_dir)
            node.lifecycle.stop()


def _raise_open_files_limit() -> tuple[int, int]:
    """Raise the soft limit, as each replica needs three descriptors. Return the old limits, which replicas get."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return soft, hard
