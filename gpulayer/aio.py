"""The public names of the async client. `gpulayer.aio.connect()` corresponds to `gpulayer.connect()`."""

from gpulayer.client.aio import Client, Job, connect
from gpulayer.client.balancing.aio_balancer import Balancer

__all__ = ["Balancer", "Client", "Job", "connect"]
