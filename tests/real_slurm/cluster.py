"""gpulayer on hosts that are set up as Debian sets them up: each host's name resolves only there, to 127.0.1.1."""

import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.hosts.hosts import CONFIG, Cluster, Node
from tests.integration.daemon import GPULAYER


@contextmanager
def started_cluster(directory: Path, count: int) -> Iterator[Cluster]:
    with closing(Cluster(directory, count)) as cluster:
        for place, host in enumerate(cluster.lan.hosts):
            name, hosts = f"n{host.number}", directory / f"hosts-{host.number}"
            hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
            # The name server is unreachable, and must not delay a lookup.
            (directory / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
            files = {"/etc/hosts": hosts, "/etc/nsswitch.conf": directory / "nsswitch.conf"}
            named = ("unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$@"', "sh")
            command = host.inside_with(files, *named, *GPULAYER)
            config = f"[resources]\ncpus = 4\n{CONFIG}"
            cluster.nodes[place] = Node(host, directory / name, command=command, config=config)
        yield cluster.start()


def sbatch(cluster: Cluster, directory: Path, *arguments: str, **env: str):
    """Submit from a directory, and return the job."""
    node = cluster[1]
    env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir), **env}
    done = subprocess.run(
        [*GPULAYER, "sbatch", "--parsable", *arguments], cwd=directory, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return node.client().job(done.stdout.strip())


def lines(job, stream: str | None = None) -> list[str]:
    return [line.text for line in job.logs() if line.kind == "output" and stream in (None, line.stream)]
