"""Run a private node for one `gpulayer submit --target local`, as a child process that ends with that command.

    python -P -m gpulayer.optional.local.node [DATA_DIR]

It uses the same daemon, configuration and device locks as `gpulayer up`, but a temporary data directory
(runtime/storage/local_run_dirs.py), and serves HTTP on its unix socket only.

- stdin is a pipe. On EOF, SIGTERM or SIGINT the node stops every job, removes its directory and exits. The files
  that a job has written stay (runtime/storage/local_results.py).
- stdout has one JSON object per line: `{"directory": …}`, then `{"ready": true}`; or `{"error": {"kind", "code",
  "message", "hint"}}` before exit code 1. Warnings go to stderr.
- Replicas are tethered (shim/shim.py): they end if the node is killed.
"""

import gpulayer.runtime.observe.without_rich  # noqa: F401

# isort: split
import fcntl
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.server import bind_sockets
from gpulayer.core.cluster.commands import StopJob
from gpulayer.model.errors import GpulayerError, NotFound, Refused
from gpulayer.model.locations import LOCAL_RESULTS_NAME, SOCKET_NAME
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.node.config import Config, DeviceOwner, UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.startup import run_node
from gpulayer.runtime.net.source_address import default_source
from gpulayer.runtime.observe.logging_setup import configure_logs
from gpulayer.runtime.storage.data_dir import known_node_id, open_data_dir
from gpulayer.runtime.storage.local_run_dirs import end_runs, open_private_dir, remove_all_but_results, remove_leftovers

# Longer than the driver timeout (runtime/accelerators/nvml.py), so that a GPU job is refused with the real reason.
FIRST_POLL_SECONDS = 4.0
# Time for the parent command to print the last output after all jobs have stopped.
LAST_OUTPUT_SECONDS_MAX = 2.0
# Time for another process to create the data directory, which syncs a few files.
NEIGHBOUR_SECONDS_MAX = 10.0
# The log is temporary, so frequent device changes may fill it.
OBSERVED_SECONDS = 0.5

_STOPPED = CANCELLED.reason("the submitting command has exited")


def main(arguments: Sequence[str]) -> int:
    """Run a private node and return its exit code."""
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    os.umask(0o077)
    try:
        _serve(load_config(UpOptions(data_dir=arguments[0] if arguments else None), os.environ, uid=os.getuid()))
    except GpulayerError as error:
        _report(
            {"error": {"kind": error.default_code, "code": error.code, "message": error.message, "hint": error.hint}}
        )
        return 1
    return 0


def _serve(config: Config) -> None:
    configure_logs(config.log_format, least=logging.WARNING)
    with open_private_dir(config.data_dir) as data, _shared_weights(config.data_dir) as weights_dir:
        try:
            _report({"directory": str(data.path)})
            private = replace(
                config,
                data_dir=data.path,
                # No other host uses this address, so no network is needed.
                advertise=config.advertise or default_source(config.bind) or "127.0.0.1",
                api_port=None,
                peer_port=None,
                shares_devices_with=_device_owner(config),
                weights_dir=weights_dir,
                local_results_dir=config.data_dir / LOCAL_RESULTS_NAME,
                tethered=True,
                first_poll_seconds=FIRST_POLL_SECONDS,
                observed_seconds=OBSERVED_SECONDS,
            )
            beside = partial(_until_the_end, data_dir=config.data_dir)
            with bind_sockets(unix_path=data.path / SOCKET_NAME, host=config.bind, port=None) as sockets:
                trio.run(partial(run_node, private, data, sockets, None, ServiceNotifier({}), beside=beside))
        finally:
            # Normally none is left, but an unwritable log cannot stop replicas.
            end_runs(data.path)
            with suppress(OSError):  # the command tries again, and reports the error
                remove_all_but_results(data.path)


@contextmanager
def _shared_weights(data_dir: Path) -> Iterator[Path | None]:
    """Provide the directory in which local runs keep weights between them, unless another one is using it."""
    with ExitStack() as stack:
        try:
            lock = os.open(data_dir, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            found: Path | None = data_dir / "local-weights"
        except OSError:
            found = None
        yield found


def _device_owner(config: Config) -> DeviceOwner | None:
    """Return the node that `gpulayer up` runs with this configuration, which owns the declared devices."""
    if not config.accelerators:
        return None
    deadline = time.monotonic() + NEIGHBOUR_SECONDS_MAX
    while (node_id := known_node_id(config.data_dir)) is None:
        try:
            with open_data_dir(config.data_dir) as data:
                node_id = data.node_id
        except Refused as error:
            # Another process is creating it.
            if error.code != "data_dir_in_use" or time.monotonic() >= deadline:
                raise
            time.sleep(0.02)
    return DeviceOwner(data_dir=config.data_dir, node_id=node_id)


async def _until_the_end(node: NodeFacade, *, data_dir: Path) -> None:
    async with trio.open_nursery() as nursery:
        asked, parent_gone = trio.Event(), trio.Event()
        nursery.start_soon(_wait_for_parent, asked, parent_gone)
        nursery.start_soon(_wait_for_signal, asked)
        nursery.start_soon(_report_ready, node, data_dir)
        await asked.wait()
        try:
            await _stop_all(node)
            # Keep serving while the parent reads the job's last output.
            with trio.move_on_after(LAST_OUTPUT_SECONDS_MAX):
                await parent_gone.wait()
            await node.lifecycle.leave()
        except GpulayerError:
            # If the log is unwritable, the shims stop the replicas.
            node.lifecycle.stop()
        nursery.cancel_scope.cancel()


async def _wait_for_parent(asked: trio.Event, parent_gone: trio.Event) -> None:
    while True:
        await trio.lowlevel.wait_readable(sys.stdin.fileno())
        if not os.read(sys.stdin.fileno(), 1024):
            asked.set()
            parent_gone.set()
            return


async def _wait_for_signal(asked: trio.Event) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as received:
        async for _ in received:
            asked.set()


async def _report_ready(node: NodeFacade, data_dir: Path) -> None:
    seen = 0
    while node.lifecycle.not_ready:
        seen = await node.changes.wait(seen)
    _report({"ready": True})
    # In the background, so that the job does not wait for the cleanup of earlier runs.
    await trio.to_thread.run_sync(remove_leftovers, data_dir, abandon_on_cancel=True)


async def _stop_all(node: NodeFacade) -> None:
    """Stop all jobs, including any that are submitted meanwhile."""
    while live := [job for job in node.cluster.state.jobs.values() if job.is_live]:
        seen = node.changes.version
        for job in live:
            if job.stopping is None:
                with suppress(Refused, NotFound):  # it ended meanwhile
                    await node.cluster.propose(StopJob(job=job.id, reason=_STOPPED))
        await node.changes.wait(seen)


def _report(document: object) -> None:
    with suppress(BrokenPipeError):  # the parent has exited, which stdin reports too
        os.write(sys.stdout.fileno(), json.dumps(document).encode() + b"\n")


if __name__ == "__main__":
    code = main(sys.argv[1:])
    sys.stderr.flush()
    # Skip interpreter shutdown, which the parent would wait for. The kernel releases everything.
    os._exit(code)
