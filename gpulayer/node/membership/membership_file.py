"""Keep cluster.json current: it tells the next start which cluster, leader and log to expect."""

from collections.abc import Callable

import structlog
from msgspec.structs import replace

from gpulayer.model.ids import NodeId
from gpulayer.runtime.storage.data_dir import DataDir, Membership, membership, note_membership

log = structlog.get_logger()


class MembershipFile:
    """Updates to cluster.json. A failed write is only logged, so that a full disk does not stop supervision."""

    def __init__(self, data: DataDir, has_left: Callable[[], bool], on_change: Callable[[Membership], None]) -> None:
        self._data = data
        self._has_left = has_left
        self._on_change = on_change

    def create(self, cluster_id: str, name: str) -> None:
        try:
            known = membership(self._data.path) or Membership(cluster_id=cluster_id, voter=self._data.node_id)
            note_membership(self._data, replace(known, name=name))
        except OSError as error:
            log.warning("cluster.not_noted", path=str(self._data.path), reason=error.strerror)

    def note_needless(self) -> None:
        self._note(lambda known: replace(known, is_needless=True))

    def note_lending(self) -> None:
        self._note(lambda known: replace(known, is_usual_voter=True))

    def note_log(self, has_log: bool, copies: int) -> None:
        def noted(known: Membership) -> Membership:
            is_restored = known.is_restored and has_log and not copies
            is_usual_voter = known.is_usual_voter and has_log
            return replace(
                known, is_voter=has_log, copies=copies, is_restored=is_restored, is_usual_voter=is_usual_voter
            )

        self._note(noted)

    def note_leader(self, leader: NodeId) -> None:
        self._note(lambda known: replace(known, voter=leader))

    def _note(self, change: Callable[[Membership], Membership]) -> None:
        known = membership(self._data.path)
        try:
            if known is not None and not self._has_left():
                self._on_change(changed := change(known))
                note_membership(self._data, changed)
        except OSError as error:
            log.warning("cluster.not_noted", path=str(self._data.path), reason=error.strerror)
