"""The current `gpulayer sbatch` on a cluster that still has nodes of release 0.3.0, and the reverse."""

import pytest

from tests.compat.release import upgrade
from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.local_cluster import Hosts
from tests.optional.slurm.project import Project, output

pytestmark = [pytest.mark.parametrize("version", ["0.3.0"]), pytest.mark.full, pytest.mark.production_timing]

SCRIPT = "#!/bin/bash\n#SBATCH --nodes=2\nsqueue 2>/dev/null >&2\necho script\nsrun sh task.sh\n"


def test_the_script_runs_on_every_node_until_the_last_one_is_upgraded(release, tmp_path):
    hosts = Hosts(tmp_path, 2)
    for daemon in hosts.all:
        daemon.command = list(release.command)
    (tmp_path / "project").mkdir()
    try:
        project = Project(hosts.start(), tmp_path / "project")
        (project.directory / "job.sh").write_text(SCRIPT)
        (project.directory / "task.sh").write_text("echo task")

        def run(command):
            project.daemon.command = list(command)
            done = wait_for(lambda: (tried := project.shell("gpulayer sbatch --parsable job.sh")).stdout and tried)
            job = project.daemon.client().job(done.stdout.strip())
            return sorted(output(job)), "on every node after all" in done.stderr, job.status().get("number")

        everywhere = ["script", "script", "task", "task"]
        assert run(GPULAYER) == (everywhere, True, None)
        upgrade(hosts[1])
        assert run(GPULAYER) == (everywhere, True, None)
        upgrade(hosts[2])
        wait_for(lambda: hosts[1].by_leader()["feature_level"] >= 3)
        assert run(GPULAYER) == (["script", "task", "task"], False, 1024)
        assert run(release.command) == (everywhere, False, 1025)
    finally:
        hosts.end()
