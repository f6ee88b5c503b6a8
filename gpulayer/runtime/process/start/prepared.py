"""Start a vLLM model with a single round of imports, or in the process that its last sleep has prepared."""

from pathlib import Path

import trio

from gpulayer.core.agent.sleepers import Sleeper
from gpulayer.core.replica.messages import Order
from gpulayer.core.serving.forked_start import METHOD_VARIABLE, forking_argv, may_be_prepared, may_fork
from gpulayer.runtime.host.tools import publish_tool
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.prepared_wakes import Sleep, inodes_of
from gpulayer.runtime.process.shim_link import Json, ShimProcess
from gpulayer.runtime.process.start.cache import cache_of
from gpulayer.runtime.process.start.devices import gpu_readings
from gpulayer.shim.account import TOOLS

PROGRAM = Path(__file__).parents[2] / "weights" / "vllm_start.py"


def forks_engine(context: AttemptContext, order: Order) -> bool:
    has_own_method = METHOD_VARIABLE in context.node.env or METHOD_VARIABLE in dict(order.spec.env)
    return not has_own_method and may_fork(order.spec, gpus=len(order.assignment.devices))


def argv_of(context: AttemptContext, order: Order) -> list[str]:
    if forks_engine(context, order):
        return forking_argv(order.spec, str(tools_directory(context) / PROGRAM.name))
    return list(order.spec.argv)


def tools_directory(context: AttemptContext) -> Path:
    """Return a directory that a job can see under any account, unlike gpulayer's package."""
    return context.host.sandboxes.root.parent / TOOLS


async def provide_program(context: AttemptContext, order: Order) -> None:
    """Raises OSError."""
    if forks_engine(context, order):
        await trio.to_thread.run_sync(publish_tool, PROGRAM, tools_directory(context))


async def shim_with_process(context: AttemptContext, order: Order) -> ShimProcess | None:
    """Return a shim for the attempt's new sandbox, if one is waiting with a prepared process."""
    job = context.id.replica.job
    return await context.host.prepared.take(job, _conditions(context, order), context.directory)


def may_prepare(context: AttemptContext, order: Order) -> bool:
    # If attempt.json was lost, the account and the confinement of an adopted run are unknown.
    is_known = bool(context.content) and context.runs_as.is_decided(order.spec.requirements.user)
    # The imports need the GPU's files, but may run the job's own code while another job has that GPU.
    is_isolated = context.node.isolates_gpus
    # The kernel would not count the imports' memory against a limit, and on some hosts that memory is the GPU's.
    has_tight_memory = "limits" in context.content or any(each.shares_host_memory for each in gpu_readings(context))
    if not context.host.prepared.is_on or not is_known or is_isolated or has_tight_memory:
        return False
    return forks_engine(context, order) and may_be_prepared(order.spec)


async def note_sleep(context: AttemptContext, order: Order, request: Json) -> None:
    """Have the next wake prepared. `request` describes the process of the run that is stopping."""
    sleeper = Sleeper(
        job=context.id.replica.job,
        revision=order.assignment.revision,
        owner=order.owner,
        gpu=order.assignment.devices[0].uuid,
        quiet_since=trio.current_time(),
    )
    sleep = Sleep(
        sleeper=sleeper,
        request=request | {"private_shm": "private_shm" in context.content, "nofile": context.node.nofile},
        conditions=_conditions(context, order),
        inodes=inodes_of([*context.weight_directories(order), *cache_of(context, order)]),
    )
    await context.host.prepared.note_sleep(sleep)


def _conditions(context: AttemptContext, order: Order) -> object:
    """The shim compares the rest, once it has the run's command and variables."""
    return (
        order.assignment.revision,
        order.owner,
        order.assignment.devices,
        context.host.devices.inventory.drivers,
        context.runs_as.account,
        context.content.get("private_shm"),
        context.content.get("limits"),
    )
