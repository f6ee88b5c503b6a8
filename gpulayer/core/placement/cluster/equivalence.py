"""Define when two nodes or two devices are interchangeable for placement.

A key is the whole description, less the parts that are cleared here. A new field therefore separates nodes until
someone clears it. That can make a plan slower, but never wrong.
"""

from collections.abc import Hashable, Mapping

from msgspec.structs import replace

from gpulayer.model.nodes.node import Accelerator, Capabilities, Node


def host_key(has: Capabilities) -> Hashable:
    """Return a key that is equal for hosts that no requirement can distinguish, apart from their devices."""
    return replace(
        has,
        accelerators=(),
        # No job can ask for these.
        disk_mib=0,
        numa=(),
        volumes=tuple((name, "") for name, _ in has.volumes),
        # Caches and crowded disks are preferences, which are applied to each node outside the cached verdicts.
        containers=has.containers and replace(has.containers, images=()),
        reuse_keys=(),
        is_disk_crowded=False,
        full_disk="",  # allowed_nodes.py applies it
    )


def device_key(node: Node, device: Accelerator, positions: Mapping[str, int]) -> Hashable:
    """Return a key that is equal for interchangeable devices. `positions` numbers the node's devices by UUID."""
    anonymous = replace(
        device,
        uuid="any",
        parent="",
        index=None,
        pci_bus_id="",
        # The topology decides which devices a replica gets, but not whether it fits.
        numa_node=None,
        nvlink_peers=(),
    )
    is_named_by_refusals = device.unhealthy or device.foreign or device.desktop_mib
    label = device.label if is_named_by_refusals else None
    return anonymous, label, device.is_instance, positions.get(device.parent), node.blocked(device)
