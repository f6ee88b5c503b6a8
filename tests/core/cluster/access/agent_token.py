"""Build a state with one agent's token."""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.agents import create_agent
from gpulayer.model.access.agents import Agent
from gpulayer.model.scheduling.gpu_time import GpuTime
from gpulayer.model.state.cluster import ClusterState

ID = "t-1"


def at(time_utc, *, used_hours=0):
    """Return a state with a token for 1 GPU-hour, which expires at the time 100."""
    agent = Agent(role="user", gpu_hours_max=1, gpu_time=GpuTime(hours=used_hours))
    command = cmd.CreateAgent(token=ID, digest="d", owner="alice", expires_at_utc=100, agent=agent)
    return replace(create_agent(ClusterState(feature_level=7), command).state, time_utc=time_utc)
