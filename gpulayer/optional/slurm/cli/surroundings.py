"""Read what a translation needs from outside: the files of the job's directory, and the cluster's nodes."""

import os
from collections.abc import Callable
from datetime import datetime

from gpulayer.cli.jobs.team_hosts import other_teams_hosts
from gpulayer.files.text import read_text
from gpulayer.files.transfers.bundle_scan import Exclusions
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.slurm.cli.nodes import Cluster, Node
from gpulayer.optional.slurm.cli.options import Options
from gpulayer.optional.slurm.cli.translation import Surroundings, needs_cluster
from gpulayer.system.files import with_slashes
from gpulayer.system.host import IS_LINUX
lazy from gpulayer.client.sync import Client


class Directory:
    """The directory that is shipped, or with `is_shared` the one that the job runs in."""

    def __init__(self, path: str, *, is_shared: bool) -> None:
        self._root = os.path.abspath(os.path.expanduser(path) if path.startswith("~/") else path)
        self._exclusions = None if is_shared else Exclusions(self._root)

    def read(self, path: str) -> str | None:
        # An absolute path counts only inside the project. Profiles and environments are long, and start no steps.
        whole = os.path.normpath(os.path.join(self._root, os.path.expanduser(path) if path.startswith("~/") else path))
        if not whole.startswith(os.path.join(self._root, "")) or not os.path.isfile(whole):
            return None
        if with_slashes(whole).endswith("/bin/activate") or (not os.path.isabs(path) and self.left_out(path)):
            return None
        try:
            text = read_text(whole, "script")
        except InvalidRequest:  # a binary or large file, which is no script
            return None
        return None if "\0" in text else text

    def exists(self, path: str) -> bool:
        return os.path.exists(os.path.join(self._root, path))

    def is_environment(self, path: str) -> bool:
        return is_environment(os.path.join(self._root, path))

    def left_out(self, path: str) -> str | None:
        if self._exclusions is None:
            return None
        return path if path.startswith("../") else self._exclusions.part_of(path)


def surroundings(
    options: Options, bundle: str, connect: Callable[[], Client] | None, *, may_borrow: bool = False
) -> Surroundings:
    """Gather them for a job. Without `connect`, the cluster stays unknown."""
    is_shared = "chdir" in options
    files = Directory(options["chdir"].value if is_shared else bundle, is_shared=is_shared)
    cluster = _ask_cluster(connect(), may_borrow=may_borrow) if connect and needs_cluster(options) else None
    return Surroundings(os.environ, datetime.now(), files, cluster, is_linux=IS_LINUX)


def _ask_cluster(client: Client, *, may_borrow: bool) -> Cluster:
    found = client.nodes()
    barred = set() if may_borrow else other_teams_hosts(client)
    nodes = []
    for each in found:
        # A job on one node calls it localhost.
        aliases = [each["address"], *(["localhost"] if each["name"] == os.environ.get("GPULAYER_NODE") else [])]
        models = [device["model"] for device in each["devices"]]
        nodes.append(Node(each["name"], each["labels"], each["cpus"], models, aliases, each["name"] in barred))
    return Cluster(nodes)
