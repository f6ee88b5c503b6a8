"""Slurm's commands in a job that runs under another Unix account than its daemon."""

from collections.abc import Iterator

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.local_cluster import Hosts
from tests.optional.slurm.project import Project, lines, output

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    """n1 has `run_as`, and n2 runs the jobs of admins as root."""
    with open_directory() as directory:
        accounts, made = Accounts(directory / "accounts"), Hosts(directory, 2)
        for name in ("jobs", "alice"):
            accounts.add(name)
        for daemon in made.all:
            daemon.command = list(accounts.command())
        config = made[1].config_path
        config.write_text(config.read_text().replace("[supervision]\n", '[supervision]\nrun_as = "jobs"\n'))
        try:
            yield made.start()
        finally:
            made.end()


def test_a_job_under_run_as_submits_nothing_that_runs_as_root(project: Project, hosts: Hosts) -> None:
    submit = (
        "import sys; sys.path.insert(0, sys.argv[1]); from gpulayer.runners.slurm_job.daemon import request\n"
        "for node in 'n1', 'n2': print(request('POST', '/v1/jobs', {'command': ['id', '-un'], 'node': node})['id'])"
    )
    (project.directory / "submit.py").write_text(submit)
    script = "#!/bin/sh\npython3 -I submit.py $GL_SLURM_HOME/lib\n"
    same, other = map(hosts[1].client().job, project.run(script, "--nodelist=n1 --export=NONE"))
    assert output(same) == ["jobs"]
    assert (other.wait(60)["reason"]["code"], lines(other)) == ("no_account", [])


@pytest.mark.full
def test_a_users_gang_runs_steps_requeues_and_submits_under_their_account(project: Project, hosts: Hosts) -> None:
    alice = UserOf(hosts[1], "alice")
    project.env |= {"GPULAYER_URL": alice.url, "GPULAYER_TOKEN": alice.token}
    del project.env["GPULAYER_DATA_DIR"]
    job = project.submit(
        """#!/bin/bash
#SBATCH --nodes=2
if [ -z "$SLURM_RESTART_COUNT" ]; then mkdir out; id -un > out/saved; scontrol requeue $SLURM_JOB_ID; sleep 600; fi
sockets=$(dirname $GPULAYER_JOB_SOCKET)
rm -f $GPULAYER_JOB_SOCKET 2>/dev/null || mv $sockets/steps $sockets/moved 2>/dev/null || echo cannot replace
srun stat -c %U out/saved
sbatch -Q --parsable --wrap 'id -un; cat out/saved' 2>&1
""",
        "--run-on first-node",
    )
    status, found = job.wait(120), lines(job)
    assert found[:3] == ["cannot replace", "alice", "alice"]
    if status["state"] == "succeeded":
        assert output(alice.client().job(found[-1])) == ["alice", "alice"]
    else:  # this checkout is closed to other accounts
        assert "cannot read the node's gpulayer" in "\n".join(found)
