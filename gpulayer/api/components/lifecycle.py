"""This node's readiness and its departure from the cluster. node/components/lifecycle.py implements the interface."""

from typing import Protocol

from gpulayer.model.reasons.reason import Reason


class Lifecycle(Protocol):
    @property
    def not_ready(self) -> str:
        """Why the node is not ready; empty if it is."""
        ...

    @property
    def warnings(self) -> tuple[str, ...]: ...

    @property
    def outages(self) -> list[Reason]:
        """The faults that stop work on this node."""
        ...

    @property
    def has_backup(self) -> bool:
        """Whether this node has ever produced a whole backup."""
        ...

    def note_backup(self) -> None: ...

    def start_services(self) -> list[str]:
        """Restart, without a leader, the services that ended with the host, and return their names."""
        ...

    @property
    def leader_name(self) -> str:
        """The name of the leader; empty if none is known to be up."""
        ...

    @property
    def removal_notice(self) -> str:
        """Why a member reports that this node was removed from the cluster; empty if none does."""
        ...

    def end_all_here(self) -> None:
        """Start stopping all local replicas. Only for a removed node, which no leader manages any more."""
        ...

    async def close_gateway(self) -> None:
        """Stop the gateway for some seconds, and wait briefly until the leader has its last token counts."""
        ...

    async def hand_over(self) -> None:
        """Transfer leadership and wait for the new leader. Raises Refused if no node can take over."""
        ...

    def note_left(self) -> str:
        """Record on disk that this node has left, before that is reported to anyone.

        Returns a warning for the user if the write fails, and otherwise an empty string.
        """
        ...

    async def leave(self) -> None:
        """Announce the departure and stop the daemon. Call this once the node is empty and has been removed."""
        ...

    def stop(self) -> None:
        """Stop the daemon, and leave its replicas running."""
        ...
