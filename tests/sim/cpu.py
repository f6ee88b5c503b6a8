"""Simulate CPUs that all daemons share, so that a message costs time and an overload delays everyone.

A daemon handles its input and timers in one turn, and is then busy for that turn's cost, longer if more programs than
cores are busy. Its next input waits. The costs are those of real daemons in bench_scale, rounded.
"""

from gpulayer.core.gossip.messages import MemberChanged, Received, SendDatagram, SendFrame

WAKE_SECONDS = 200e-6
STEP_SECONDS = 200e-6
MESSAGE_SECONDS = 40e-6
# For each end.
HANDSHAKE_SECONDS = 6e-3
EFFECT_SECONDS = {SendDatagram: 150e-6, SendFrame: 300e-6, MemberChanged: 300e-6}


class SharedCpu:
    def __init__(self, timeline, cores):
        self.cores = cores
        """What other programs leave to the daemons. It may change at any time."""
        self.used_seconds = 0.0
        self._timeline = timeline
        self._busy = {}
        """For each busy daemon's turn, whether another one is due."""

    def stepped(self, event, effects):
        messages = len(event.messages) if isinstance(event, Received) else 0
        self.used_seconds += STEP_SECONDS + messages * MESSAGE_SECONDS
        self.used_seconds += sum(EFFECT_SECONDS.get(type(effect), 0.0) for effect in effects)

    def shook_hands(self):
        self.used_seconds += HANDSHAKE_SECONDS

    def schedule(self, turn):
        if turn in self._busy:
            self._busy[turn] = True
            return
        self._busy[turn], before = False, self.used_seconds
        self.used_seconds += WAKE_SECONDS
        turn()
        slowness = max(1.0, len(self._busy) / self.cores)
        self._timeline.after((self.used_seconds - before) * slowness, self._ended, turn)

    def _ended(self, turn):
        if self._busy.pop(turn):
            self.schedule(turn)
