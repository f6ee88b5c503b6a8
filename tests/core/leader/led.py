"""A leader's core together with the state that it leads."""

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import (
    Command,
)
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, ProposalFailed, StateAdvanced
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.model.units import Instant
from tests.core.cluster.states import (
    Cluster,
)

NOW = Instant(1000.0)


class Led:
    """A cluster with a leader, whose proposals commit only when the test says so."""

    def __init__(self, *commands: Command) -> None:
        self.cluster = Cluster()
        self.leader = Leader()
        self.proposed: list[Command] = []
        self.now = NOW
        self.do(*commands)

    def do(self, *commands: Command) -> None:
        for command in commands:
            self.cluster.do(command)
            self.step(StateAdvanced(state=self.cluster.state))

    def step(self, event: StateAdvanced | ClosedNodesChanged | NodeReported | ProposalFailed | Tick) -> None:
        self.proposed += [effect.command for effect in self.leader.step(event, self.now)]
        self.leader.check()
        assert not isinstance(event, Tick) or self.leader.deadline > self.now, "a Tick leaves nothing undone"

    def commit(self) -> Command:
        command = self.proposed.pop(0)
        self.do(command)
        return command
