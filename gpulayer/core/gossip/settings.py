"""Define the gossip protocol's parameters. All nodes of a cluster use the same values; tests shorten some."""

import math

from msgspec import Struct


class Profile(Struct, frozen=True, kw_only=True):
    """Gossip parameters, with times in seconds. The defaults suit a local network."""

    probe_interval: float = 0.4
    """The length of a round, multiplied by (local health score + 1).

    The wait until some member probes a given one is exponential with this mean at any N. Its 99th percentile is 4.6
    intervals, plus one for the probe to fail (SWIM §3.1).
    """
    neighbour_above: int = 100
    """Above this many members, where suspicions outlast `suspicion_min`, that wait is bounded: each member probes the
    live member with the next id in every `neighbour_every`th turn (decision 0027)."""
    neighbour_every: int = 3
    probe_jitter: float = 0.1
    """The random variation, as a fraction of the interval."""
    proof_life: float = 5.0
    """A member heard within one interval is not probed if it acknowledged a UDP ping within this time and knows our
    current record version. In a small cluster, normal traffic thus replaces most probes."""
    direct_timeout: float = 0.2
    """The rest of the round is for the indirect and TCP probes."""
    relays: int = 3
    nack_part: float = 0.8
    """The fraction of the indirect window after which a relay sends its nack."""
    gossip_interval: float = 0.2
    gossip_fanout: int = 3
    transmit_factor: int = 6
    """A rumour is sent at most this · ceil(log10(N + 1)) times."""
    delta_transmissions: int = 1
    """How often a peer forwards a small delta, at any N. Members that miss it see the new version and pull."""
    delta_owner_transmissions: int = 3
    """How often the owner sends it, each time starting a forwarding chain."""
    suspicion_min: float = 3.0
    suspicion_per_log10: float = 1.5
    suspicion_max_factor: float = 6.0
    confirmations: int = 2
    witnesses: int = 4
    health_max: int = 8
    health_unreliable: int = 4
    """From this score upwards, a reporter confirms nothing."""
    impaired_after: float = 30.0
    accusations_min: int = 3
    accusations_part: float = 0.2
    accusations_window: float = 10.0
    """More than max(min, part · N) local suspicions within the window indicate a local fault."""
    late_wake: float = 0.3
    timer_late: float = 0.05
    """Timers that repeatedly run n times this late stretch gossip's times by n (strain.py)."""
    refuted_per_strain: int = 2
    """So do n times this many members that recently refuted a suspicion."""
    strain_life: float = 8.0
    strain_max: int = 10
    slow_leader_above: int = 32
    slow_leader_stall: float = 1.0
    slow_leader_life: float = 30.0
    """Above that many members, a leader that has stalled for that long raises the strain to its limit for this time."""
    leader_witnesses: int = 8
    """Above that many members, about this many probe a leader whose links have closed."""
    sync_interval: float = 10.0
    reconnect_interval: float = 10.0
    refusal_grace: float = 0.1
    """The delay between the second refusal and the death, so that a vouch can still arrive."""
    tombstone: float = 24 * 3600.0
    """How long a dead or departed member is kept if it is not in the registry."""
    record_tombstone: float = 120.0
    """How long our deleted keys are remembered. A peer that is further behind gets the whole record."""
    leave_timeout: float = 3.0
    leave_acks: int = 3
    link_idle: float = 60.0
    packet_bytes_max: int = 1200
    delta_bytes_max: int = 600
    """Larger changes are announced and pulled instead of pushed."""
    pull_parts: int = 8
    pull_jitter: float = 0.5
    members_max: int = 4096
    new_members_per_packet: int = 32
    incarnation_jump_max: int = 1000

    def suspicion_bounds(self, members: int) -> tuple[float, float]:
        """Return (T_min, T_max) for this many live members."""
        least = max(self.suspicion_min, self.suspicion_per_log10 * math.log10(max(members, 1)))
        return least, self.suspicion_max_factor * least

    def confirmations_wanted(self, members: int, able: int) -> int:
        """Return K, the number of confirmations that reduce a suspicion to its shortest timeout.

        `able` counts the unsuspected live members, including this node. One of them started the suspicion, so at most
        the others can confirm it. A node that suspects everyone gets no confirmations, and waits the full time.
        """
        if members <= 3:
            return 0
        return min(1 if members <= 5 else self.confirmations, self.confirmations, max(1, able - 1))

    def suspicion_timeout(self, members: int, able: int, confirmed: int) -> float:
        """Return Lifeguard's timeout: T_max − (T_max − T_min) · log(C + 1) / log(K + 1), but at least T_min."""
        least, most = self.suspicion_bounds(members)
        wanted = self.confirmations_wanted(members, able)
        if wanted == 0:
            return least
        return max(least, most - (most - least) * math.log(confirmed + 1) / math.log(wanted + 1))

    def transmissions(self, members: int) -> int:
        return self.transmit_factor * math.ceil(math.log10(members + 1))
