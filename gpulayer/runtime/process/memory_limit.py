"""Choose the limit of an attempt under the memory policy, and report a kill that the run has survived.

If the kernel kills a run's main process, the exit says so (core/replica/reasons.py). But it often kills a child, such
as a notebook's kernel. `watch_memory` then warns while the run lasts, and `check_memory` after a batch job's end.
"""

from collections.abc import Callable, Sequence

from gpulayer.core.replica.messages import Order, RunWarning
from gpulayer.model.reasons.exits import OUT_OF_MEMORY, memory_advice, process_killed
from gpulayer.model.scheduling.memory_policy import limit_mib
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.ticks import next_tick
from gpulayer.shim import limits

POLL_SECONDS = 2.0


def policy_limit_mib(context: AttemptContext, order: Order) -> int | None:
    """Return the limit that the policy gives an attempt here."""
    if not order.assignment.is_limited_by_policy or "memory" not in context.host.limit_groups.usable:
        return None
    host = context.host.capabilities()
    readings = context.host.devices.inventory.readings(device.uuid for device in host.accelerators)
    if any(each.shares_host_memory for each in readings):
        return None  # a limit that is meant for the host's memory could also cap the GPU's
    return limit_mib(host, order.assignment.memory_mib, {share.uuid for share in order.assignment.devices})


async def watch_memory(context: AttemptContext, run: int, pid: int, has_ended: Callable[[], bool]) -> None:
    """Warn once in a run. The shim could notice a kill only by polling, and an idle shim never wakes."""
    if context.content.get("image"):
        watch = limits.MemoryWatch.of_container(pid)
    else:
        watch = limits.MemoryWatch([group.path for group in limits.parse(context.content.get("limits", ()))])
    while not has_ended():
        order = context.cluster.order(context.id)  # an adopted run may not have its order yet
        if order is not None:
            own_mib = order.spec.requirements.memory_limit_mib
            policy_mib = context.content.get("policy_limit_mib")
            if not (own_mib or policy_mib):
                return
            if watch.oom_peak_bytes() is not None:
                text = process_killed(own_mib, policy_mib, is_host_short=watch.is_host_short)
                warning = OUT_OF_MEMORY.reason(text, memory_advice(policy_mib, is_host_short=watch.is_host_short))
                context.emit(RunWarning(run=run, warning=warning))
                return
        await next_tick(POLL_SECONDS)


async def check_memory(ended: Ended) -> Sequence[Finding]:
    exit = ended.exit
    has_reason = exit.ended_by == "itself" and not exit.succeeded  # that is `out_of_memory`
    if exit.oom_peak_mib is None or has_reason:
        return []
    own_mib = ended.order.spec.requirements.memory_limit_mib
    return [Finding("process_killed", process_killed(own_mib, exit.policy_limit_mib, is_host_short=exit.is_host_short))]
