"""Define Raft's timeouts and limits. All voters of a cluster use the same values; tests shorten some."""

from msgspec import Struct


class Profile(Struct, frozen=True, kw_only=True):
    """Settings for a local network. Times are in seconds."""

    heartbeat: float = 0.25
    """The election timeout counts from the last heartbeat, so a longer interval does not delay failover; it only leaves
    less slack for a late heartbeat. Each costs both ends 0.2 ms."""
    election_min: float = 0.55
    """T: a follower waits between T and 2 T for its leader, and a leader without a quorum for T steps down."""
    timeout_factor_max: int = 5
    """Under overload, T grows up to this factor: a new leader costs every node a handshake, and would be as late."""
    refused_jitter: float = 0.05
    """The longest delay before an election after the leader refuses a connection, which most voters notice at once."""
    rival_wait: float = 0.1
    """After granting a pre-vote, a follower starts no election of its own for this long."""
    late_wake: float = 0.3
    """A step that is this late means that the process was paused."""
    stall_quiet: float = 0.5
    """While a write takes longer than this, the node sends no acknowledgements or heartbeats."""
    stall_resign: float = 2.0
    append_bytes_max: int = 64 * 1024
    inflight_max: int = 64
    inflight_bytes_max: int = 1024 * 1024
    """Unacknowledged data per follower."""
    uncommitted_bytes_max: int = 16 * 1024 * 1024
    uncommitted_max: int = 10_000
    """Beyond these limits the leader refuses proposals, because it may have lost its quorum without knowing yet."""
    trailing: int = 10_000
    """Entries kept before a snapshot, for followers that lag a little."""
    caught_up: int = 64
    """A learner may become a voter if it lacks at most this many committed entries."""
