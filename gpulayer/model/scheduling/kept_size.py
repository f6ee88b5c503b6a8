"""What a service held on a host when that became another team's. guests.py has the rules that follow from it."""

from operator import add, le

from msgspec import Struct
from msgspec.structs import astuple

from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.requirements import Requirements


class KeptSize(Struct, frozen=True):
    replicas: int = 0
    gpus_milli: int = 0
    cpus_milli: int = 0
    memory_mib: int = 0
    disk_mib: int = 0

    @classmethod
    def needed_by(cls, needs: Requirements) -> KeptSize:
        memory_mib = max(needs.memory_mib, needs.counted_limit_mib or 0)
        return cls(1, needs.gpus_milli, needs.cpus_milli, memory_mib, needs.disk_mib)

    @classmethod
    def held_by(cls, instance: Assignment) -> KeptSize:
        gpus_milli = sum(share.milli for share in instance.devices)
        memory_mib = max(instance.memory_mib, instance.counted_limit_mib or 0)
        return cls(1, gpus_milli, instance.cpus_milli, memory_mib, instance.disk_mib)

    def __add__(self, other: KeptSize) -> KeptSize:
        return KeptSize(*map(add, astuple(self), astuple(other), strict=True))

    def is_within(self, other: KeptSize) -> bool:
        return all(map(le, astuple(self), astuple(other), strict=True))


NOTHING = KeptSize()
