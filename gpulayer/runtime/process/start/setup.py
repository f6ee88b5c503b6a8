"""Run a setup that installs into $GPULAYER_SETUP_CACHE once per node, and skip it for later attempts with the same key.

Such a setup starts in a directory that has only the lock files, and without the variables of its task. One that needs
more than its key covers therefore fails at once, instead of giving another job a stale result.
"""

from functools import partial
from pathlib import Path

import trio

from gpulayer.core.replica.messages import Order, StartRun
from gpulayer.model.jobs.files.setup_cache import CACHE_VARIABLE, is_cached
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.placed_files import has_been_used
from gpulayer.runtime.process.sandbox.removed_packages import is_setup_due
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id, has_exited_well
from gpulayer.runtime.process.start.kept_access import directory_key, give_to_job, owner_of
from gpulayer.runtime.storage.setup_cache import is_done, lock_files

POLL_SECONDS = 0.2
# After this long, an attempt stops waiting for another one's setup, and runs its own.
WAIT_SECONDS_MAX = 1800.0
_OF_THE_TASK = "GPULAYER_INDEX GPULAYER_REPLICA GPULAYER_INPUTS GPULAYER_GIT_COMMIT GPULAYER_GIT_DIRTY NODE_RANK"


async def prepare_setup(context: AttemptContext, effect: StartRun, order: Order, image_id: str) -> Reason | None:
    """Choose the attempt's build before its setup, and publish it before its command. Raises OSError."""
    cache = context.host.sandboxes.setups
    if not is_cached(order.spec.setup):
        return None
    if not effect.is_setup:
        await trio.to_thread.run_sync(cache.finish, context.directory)
        return None
    files = await trio.to_thread.run_sync(lock_files, context.directory / "work")
    spec = order.spec
    # Builds are not synced, so none is trusted after a reboot.
    whose = *owner_of(context, order), context.node.boot_id
    what = spec.setup, image_id, spec.env, spec.secrets, spec.secret_pins, spec.requirements.weights, files
    key = directory_key(whose, what, sorted(context.node.env.items()))
    deadline = trio.current_time() + WAIT_SECONDS_MAX
    failed = list[OSError]()

    async def claim() -> Reason | None:
        try:
            while True:
                is_building = partial(_is_building, context, trio.current_time() < deadline)
                if build := await trio.to_thread.run_sync(cache.claim, key, context.directory, effect.run, is_building):
                    await trio.to_thread.run_sync(_fill, context, order, build, files)
                    return None
                await trio.sleep(POLL_SECONDS)
        except OSError as error:
            failed.append(error)  # raised below, outside the nursery's exception group
            return None

    reason = await context.until_stopped(effect.run, claim, "it was waiting for the same setup of another replica")
    if failed:
        raise failed[0]
    return reason


def _is_building(context: AttemptContext, is_patient: bool, sandbox: str, run: int) -> bool:
    attempt = attempt_id(sandbox)
    if not is_patient or attempt is None or context.cluster.order(attempt) is None:
        return False
    runs = context.host.sandboxes.runs(attempt)
    return not any(each.run == run and each.exit is not None and not has_exited_well(each) for each in runs)


def _fill(context: AttemptContext, order: Order, build: Path, files: dict[str, bytes]) -> None:
    if is_done(build):
        return
    directories = [build / "files", build / "files/env", build / "files/source"]
    for each in directories:
        each.mkdir()
    for name, content in files.items():
        (directories[2] / name).write_bytes(content)
    for path in (*(directories[2] / name for name in files), *directories):
        give_to_job(context, order, path)


def setup_directories(context: AttemptContext, order: Order | None) -> list[str]:
    """Return the directory that the attempt's account or container must see, if it has one."""
    if order is None or not is_cached(order.spec.setup):
        return []
    files = context.host.sandboxes.setups.files_of(context.directory)
    return [] if files is None else [str(files)]


def with_setup(context: AttemptContext, order: Order, env: dict[str, str]) -> dict[str, str]:
    for directory in setup_directories(context, order):
        env[CACHE_VARIABLE] = f"{directory}/env"
        if order.spec.image is None:
            env["PATH"] = f"{directory}/env/bin:{env['PATH']}"
    return env


def setup_line(context: AttemptContext, order: Order) -> str:
    """Return the shell line of the setup's run."""
    for directory in setup_directories(context, order):
        if is_done(Path(directory).parent):
            return "echo 'gpulayer: the setup is cached on this node' >&2"
        return f'cd "${{{CACHE_VARIABLE}%/env}}/source" || exit; unset {_OF_THE_TASK}; {order.spec.setup}'
    return _in_inherited_directory(context, order, order.spec.setup or "")


def _in_inherited_directory(context: AttemptContext, order: Order, line: str) -> str:
    """A setup such as `git clone` would fail in the directory that it has filled, or overwrite the service's work."""
    own = order.assignment
    holder = holder_of(context.directory)
    if holder == context.directory or not has_been_used(holder):
        return line
    # Without `inherits`, the directory is that of an ended service which is resumed.
    is_unchanged = own.inherits is None or own.inherits.revision == own.revision
    if is_unchanged and not is_setup_due(holder):
        return "echo 'gpulayer: the setup has already run in this directory' >&2"
    if order.spec.stateful and own.inherits is not None:
        return line  # an update, which is rolled back if its setup fails
    # The owner has put back an earlier directory, and wants its files above all.
    return f"({line}\n) || echo 'gpulayer: the setup has failed in the restored directory; starting anyway' >&2"
