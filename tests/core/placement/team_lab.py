"""A cluster in which a team owns hosts."""

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner
from tests.core.placement.shared_cluster import Shared


class Lab(Shared):
    """The team vision, with ann and amy, owns the first `owned` nodes. bob and eve are in no team."""

    def __init__(self, *sizes, owned=1):
        super().__init__(*sizes)
        self.give(*(f"n{number + 1}" for number in range(owned)))

    def give(self, *nodes, team="vision", members=("ann", "amy")):
        self.do(cmd.SetTeam(name=team, members=members, nodes=nodes))

    def where(self, name):
        copies = (each for each in self.state.instances() if each.replica.job == f"j-{name}" and not each.withdrawn)
        return sorted(self.state.nodes[each.node].name for each in copies)

    def settle(self):
        for _ in range(4):
            self.plan()
            self.release_stopped()

    @property
    def stops(self):
        return [event.text for each in self.applied for event in each.events if event.kind == "replica.preempted"]

    def outlook(self, name):
        return Explainer(Planner()).outlook(self.state, self.job(f"j-{name}"), {})
