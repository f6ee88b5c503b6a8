"""gpulayer demo: run a three-node cluster on this host, to watch it recover from failures or to explore it.

Without --keep it leaves no process behind, even after Ctrl-C, and keeps the daemons' logs only after a failure.
"""

import gc
import sys
import tempfile
import time
from pathlib import Path

from gpulayer.cli.help.declaration import Help
from gpulayer.cli.render import print_now
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import format_duration
from gpulayer.system.host import needs_linux
lazy from gpulayer.optional.demo import background
lazy from gpulayer.optional.demo.cluster import Cluster, removed_afterwards, sigterm_as_interrupt
lazy from gpulayer.optional.demo.failures import show_failures
lazy from gpulayer.optional.demo.yielding import ONE_GPU


@Help(
    examples={
        "Watch a cluster recover from failures.": "gpulayer demo",
        "Leave a cluster running, to explore it.": "gpulayer demo --keep",
        "End that cluster.": "gpulayer demo --stop",
    }
)
def demo(*, keep: bool = False, stop: bool = False) -> int:
    """Run a three-node demo cluster on this host, and watch it recover from failures.

    It kills a replica, a daemon and the leader while a service handles requests, lets two models share one pretend
    GPU, and then cleans up.

    Parameters
    ----------
    keep
        Instead, leave a cluster running with pretend GPUs, sample jobs, a stand-in for a model and a team, and print
        the address of its web page.
    stop
        End the cluster that --keep has started, and remove its files.
    """
    if sys.platform != "linux":
        raise needs_linux("gpulayer demo")
    gc.enable()
    if keep and stop:
        raise InvalidRequest("--keep and --stop cannot be combined", hint="run gpulayer demo --stop, and then --keep")
    if keep or stop:
        return background.start() if keep else background.stop()
    begun = time.monotonic()
    with (
        sigterm_as_interrupt(),
        removed_afterwards(Path(tempfile.mkdtemp(prefix="gpulayer-demo-")).resolve()) as directory,
        Cluster(directory, begun, ONE_GPU) as cluster,
    ):
        show_failures(cluster)
        cluster.leave()
    print_now(f"cleaned up; {format_duration(round(time.monotonic() - begun, 1))} in total")
    return 0
