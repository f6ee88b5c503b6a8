"""The numbers of consensus. All voters of a cluster use the same; tests shorten some."""

from __future__ import annotations

from msgspec import Struct


class Profile(Struct, frozen=True, kw_only=True):
    """Seconds, unless a name says otherwise. For a local network."""

    heartbeat: float = 0.25
    """A follower's patience counts from the last one, so that fewer of them make no dead leader be noticed later: they
    only leave less room for one that is late. Each costs both ends a fifth of a millisecond."""
    election_min: float = 0.55
    """T: a follower waits between T and 2 T for its leader; a leader that no majority answers for T is none."""
    refused_jitter: float = 0.05
    """Before an election, where the leader's host has refused us: most of the others see that too."""
    late_wake: float = 0.3
    """Later than this after its deadline, a step means that this process stood still."""
    stall_quiet: float = 0.5
    """A write that takes longer: nothing is promised meanwhile, not even to be here."""
    stall_resign: float = 2.0
    append_bytes_max: int = 64 * 1024
    inflight_max: int = 64
    inflight_bytes_max: int = 1024 * 1024
    """Of one follower, sent and not answered."""
    uncommitted_bytes_max: int = 16 * 1024 * 1024
    uncommitted_max: int = 10_000
    """Above these a leader takes no more: it may have lost its majority and not know yet."""
    trailing: int = 10_000
    """Entries kept behind a snapshot, for followers that are a little behind."""
    caught_up: int = 64
    """A learner that lacks no more than so many committed entries may become a voter."""
