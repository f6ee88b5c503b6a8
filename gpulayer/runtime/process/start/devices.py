"""Lock the GPUs of a run, and find the names by which its program addresses them."""

from gpulayer.core.replica.gpu_ids import GpuNames, gpu_names, gpu_names_in_container, gpu_names_when_isolated
from gpulayer.core.replica.messages import Order, StartRefused
from gpulayer.model.nodes.inventory import DeviceReading
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_locks import ShimLocks


async def lock_devices(
    context: AttemptContext, locks: ShimLocks, run: int, order: Order
) -> Reason | StartRefused | None:
    devices = context.host.devices
    context.shares = order.assignment.devices
    fds_before = devices.shared_fds(context.id)
    refused = await devices.take(context.id, context.shares, order.spec.requirements.may_join_notebook)
    if devices.shared_fds(context.id) != fds_before:
        locks.holder = None
    if refused is not None:
        context.log.warning("run.refused", run=run, text=refused.reason.text)
        return StartRefused(run=run, reason=refused.reason, observed=refused.observed)
    if context.cluster.is_withdrawn(context.id):  # while the devices were being locked
        return CANCELLED.reason("the assignment was withdrawn before the start")
    return None


def gpu_readings(context: AttemptContext) -> list[DeviceReading]:
    return context.host.devices.inventory.readings_with_notebooks(share.uuid for share in context.shares)


def name_gpus(context: AttemptContext, order: Order) -> GpuNames:
    shares = context.shares
    inventory = context.host.devices.inventory
    kinds = context.host.devices.kinds(shares)
    held = [device for share in shares if (device := inventory.device(share.uuid)) is not None]
    if order.spec.image is not None:
        return gpu_names_in_container(order.spec, held, context.node.gpu_ids)
    if "denied_devices" in context.content:
        return gpu_names_when_isolated(order.spec, held, default=context.node.gpu_ids, node_name=context.node.name)
    if "rocm" in kinds:
        return GpuNames(rocm_ids=tuple(inventory.rocm_id(share.uuid) for share in shares))
    found = [inventory.cuda_index(share.uuid) for share in shares]
    return gpu_names(order.spec, found, kinds=kinds, default=context.node.gpu_ids, node_name=context.node.name)
