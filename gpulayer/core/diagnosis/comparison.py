"""Decide whether a driver error that proves nothing by itself is the GPU's fault. Pure.

It is, if it has no known excuse, it repeats, and the same test works on this GPU or on a sibling. Without that
comparison, a bug in the test would take every GPU of a cluster out of service.
"""

from gpulayer.core.diagnosis.gpu import GpuFacts
from gpulayer.model.nodes.inventory import DeviceReading

# A context takes several hundred MiB. Without them, drivers return more errors than "out of memory".
FREE_MIB_NEEDED = 1024
# The driver keeps up to this much for itself, which counts neither as used nor as free.
RESERVED_MIB_MAX = 768
# Parts of the names of the errors that blame memory, permissions, MPS, or software that a job need not use.
_EXCUSES = (
    *("OUT_OF_MEMORY", "OPERATING_SYSTEM", "NOT_PERMITTED", "NOT_SUPPORTED", "STUB_LIBRARY", "_MPS_", "_PTX", "_JIT_"),
    *("NO_BINARY_FOR_GPU", "hipErrorOutOfMemory", "hipErrorNoDevice", "hipErrorNoBinaryForGpu", "hipErrorNotSupported"),
)


def is_unexcused_error(facts: GpuFacts, gpu: DeviceReading) -> bool:
    if not facts.code or any(part in facts.code_name for part in _EXCUSES):
        return False
    if "EACCES" in facts.closed_files.values():
        return False  # a container may have the access that the daemon lacks
    if gpu.is_exclusive and facts.step in ("init", "context"):
        return False  # an MPS server or an unlisted process may have the only context
    return gpu.memory_mib - RESERVED_MIB_MAX - (gpu.memory_used_mib or 0) >= FREE_MIB_NEEDED


def is_same_error(first: GpuFacts, second: GpuFacts) -> bool:
    return (first.call, first.code) == (second.call, second.code)


def is_comparable(gpu: DeviceReading, other: DeviceReading) -> bool:
    """Return whether a test that passes on `other` should pass on `gpu`."""
    if gpu.kind != other.kind or bool(gpu.parent) != bool(other.parent):
        return False
    # A ROCm release supports only some architectures, whereas NVIDIA's driver supports every GPU that it lists.
    return gpu.kind == "cuda" or gpu.compute_capability == other.compute_capability


def may_test_sibling(sibling: DeviceReading) -> bool:
    """Return whether a test would disturb nobody. A job that holds the sibling may be about to open it."""
    if sibling.is_exclusive or sibling.problems or sibling.processes:
        return False
    if sibling.processes is not None:
        return True
    return sibling.memory_used_mib is not None and sibling.memory_used_mib < FREE_MIB_NEEDED


def has_passed_by_use(facts: GpuFacts, sibling: DeviceReading) -> bool:
    """Return whether a sibling's process has passed the failed step. During a sweep, no sibling is free for a test."""
    return facts.step == "context" and bool(sibling.processes)
