"""Test whether one rank fits on one node after some releases, and choose few enough of them."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.fitting.fit import Free
from gpulayer.core.placement.room.needs import Need
from gpulayer.core.placement.room.releases import Release
from gpulayer.core.placement.room.reservations import Access, usable
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.nodes.node import Node
from gpulayer.model.units import MILLI


class NodeRoom:
    def __init__(
        self,
        site: Site,
        need: Need,
        node: NodeId,
        free: Free,
        access: Access,
        gone: Collection[AttemptId],
        only: Collection[str] | None,
    ) -> None:
        self._needs = need.job.spec.requirements
        self._node = site.index.state.nodes[node]
        self._index = site.index
        self._apart = partial(site.lending.apart, need.job, node)
        self._must_go = (
            {each.id for each in site.instances_on(node)}.difference(gone) if self._needs.exclusive else set()
        )
        self._free = free
        self._access = access
        self._gone = gone
        self._only = only

    def sufficient_sets(self, releases: list[Release]) -> Iterator[list[Release]]:
        """Yield sets that make room, and of which no member is unnecessary. `releases` are sorted by their loss."""
        if self.fits_after(releases[:1]):
            yield releases[:1]
            return
        if not self.fits_after(releases):
            return
        chosen = releases
        for spared in reversed(releases):
            rest = [each for each in chosen if each is not spared]
            if self.fits_after(rest):
                chosen = rest
        yield chosen
        # One large victim can lose less than the several small ones that remain.
        if len(chosen) > 1 and (single := next((each for each in releases if self.fits_after([each])), None)):
            yield [single]

    def fits_after(self, releases: Iterable[Release]) -> bool:
        return self._devices(self._free_after(releases)) is not None

    def devices_after(self, releases: Sequence[Release]) -> tuple[DeviceShare, ...]:
        """Choose the devices, with as few idle ones as possible, because those would stay idle until the start."""
        free = self._free_after(releases)
        devices = self._devices(free)
        assert devices is not None
        if self._needs.exclusive:
            return devices
        freed = {share.uuid for release in releases for each in release.instances for share in each.devices}
        for uuid in sorted(free.gpu_milli.keys() - freed, reverse=True) if freed else ():
            if free.gpu_milli[uuid] > 0:
                without = replace(free, gpu_milli={**free.gpu_milli, uuid: 0})
                if (others := self._devices(without)) is not None:
                    free = without
                    devices = others
        return devices

    def _free_after(self, releases: Iterable[Release]) -> Free:
        node = self._node.id
        gone = [instance for release in releases for instance in release.instances if instance.node == node]
        free = self._free.exchanged(gone=gone)
        # Seats alone would miss one that stays, if a rank is released both by its own end and with its gang.
        if self._must_go and not self._must_go <= {each.id for each in gone}:
            free = replace(free, seats=0)
        gone_ids = [*self._gone, *(each.id for each in gone)]
        free = self._apart(usable(node, free, self._access, gone_ids), gone_ids)
        if self._only is not None and not _is_divided(self._node):
            free = replace(
                free, gpu_milli={uuid: free.gpu_milli[uuid] for uuid in self._only if uuid in free.gpu_milli}
            )
        return free

    def _devices(self, free: Free) -> tuple[DeviceShare, ...] | None:
        needs = self._needs
        each_milli = min(needs.gpus_milli, MILLI)
        # This rules out most sets, much faster than fit().
        if sum(each_milli for milli in free.gpu_milli.values() if milli >= each_milli) < needs.gpus_milli:
            return None
        return self._index.devices(needs, self._node.id, free)


def _is_divided(node: Node) -> bool:
    """Return whether a node has MIG instances. Hiding one of its devices would make the related ones look used."""
    return any(device.parent for device in node.capabilities.accelerators)
