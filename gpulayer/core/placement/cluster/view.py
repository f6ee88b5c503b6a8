"""Give a plan the leader's view, and record the part that it reads, so that other nodes can repeat the plan."""

from collections.abc import Callable, Collection, Iterable, Mapping
from types import MappingProxyType

from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.queue_view import Demand, LateStart, RecordedView, YieldOffer
from gpulayer.model.state.cluster import Job


class View:
    """Without `offers_of` the traffic is unknown: every replica counts as busy, and none is stopped or moved."""

    def __init__(
        self,
        at_utc: float,
        *,
        offers_of: Callable[[Job], Iterable[YieldOffer]] | None = None,
        demands: Iterable[Demand] = (),
        late_starts: Mapping[AttemptId, float] = MappingProxyType({}),
    ) -> None:
        self.at_utc = at_utc
        self.knows_traffic = offers_of is not None
        self.demands = {demand.job: demand for demand in demands}
        self._offers_of = offers_of
        self._late_starts = late_starts
        self._offers: dict[JobId, dict[AttemptId, YieldOffer]] = {}
        self._offers_read: dict[AttemptId, YieldOffer] = {}
        self._late_starts_read: dict[AttemptId, float] = {}

    @classmethod
    def replayed(cls, recorded: RecordedView) -> View:
        def offers_of(job: Job) -> Iterable[YieldOffer]:
            return (offer for offer in recorded.offers if offer.attempt.replica.job == job.id)

        return cls(
            recorded.at_utc,
            offers_of=offers_of if recorded.knows_traffic else None,
            demands=recorded.demands,
            late_starts={each.attempt: each.at_utc for each in recorded.late_starts},
        )

    @property
    def has_read_traffic(self) -> bool:
        return bool(self._offers_read)

    def offer(self, job: Job, instance: Assignment) -> YieldOffer:
        if job.id not in self._offers:
            offers = () if self._offers_of is None else self._offers_of(job)
            self._offers[job.id] = {offer.attempt: offer for offer in offers}
        id = instance.id
        offer = self._offers_read[id] = self._offers[job.id].get(id) or YieldOffer(attempt=id)
        return offer

    def started_at_utc(self, instance: Assignment) -> float:
        """Return from when an instance's time limit counts, to within a few seconds."""
        if self._late_starts and (at_utc := self._late_starts.get(instance.id)) is not None:
            self._late_starts_read[instance.id] = at_utc
            return at_utc
        return instance.placed_at_utc

    def recorded(self, only: Collection[JobId] | None = None) -> RecordedView:
        """Return what has been read so far. With `only`, just what concerns these jobs."""

        def is_wanted(job: JobId) -> bool:
            return only is None or job in only

        return RecordedView(
            at_utc=self.at_utc,
            knows_traffic=self.knows_traffic,
            demands=tuple(demand for id, demand in sorted(self.demands.items()) if is_wanted(id)),
            offers=tuple(offer for id, offer in sorted(self._offers_read.items()) if is_wanted(id.replica.job)),
            late_starts=tuple(
                LateStart(attempt=id, at_utc=at_utc)
                for id, at_utc in sorted(self._late_starts_read.items())
                if is_wanted(id.replica.job)
            ),
        )
