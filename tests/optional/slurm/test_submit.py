"""Test the decisions of the submit that need a cluster or a process."""

import pytest

from tests.optional.slurm.project import Project, output


@pytest.mark.full
def test_a_total_of_gpus_is_spread_over_nodes_that_have_the_feature(project: Project) -> None:
    job = project.submit("#!/bin/sh\n#SBATCH --gpus=4 -C 'a100|h100' -x other[1-9]\necho $SLURM_GPUS_ON_NODE\n")
    assert output(job) == ["2", "2"]
    refused = project.shell("gpulayer sbatch -C a10 job.sh")
    assert refused.returncode == 2
    assert "a10" in refused.stderr


def test_a_script_with_other_characters_works_in_an_ascii_locale(project: Project) -> None:
    project.env |= {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    assert project.run("#!/bin/sh\n#SBATCH -J é\n./é ~é 2>/dev/null\necho é $SLURM_JOB_NAME\n") == ["é é"]
    done = project.shell("gpulayer sbatch --dry-run", "#!/bin/sh\n#SBATCH --chdir=/é\nsh é\n")
    assert done.returncode == 0, done.stderr
    assert r"/\xc3\xa9" in done.stdout


@pytest.mark.full
def test_a_job_waits_for_its_begin_and_a_singleton_for_that_job(project: Project) -> None:
    later = project.submit("#!/bin/sh\n#SBATCH -J Chain --begin=now+1week\n")
    second = project.submit("#!/bin/sh\n#SBATCH -J Chain -d singleton\necho second\n")
    assert project.run("#!/bin/sh\necho $SLURM_GPUS_ON_NODE\n", "--exclusive -G2") == ["2"]
    assert [job.status()["state"] for job in (later, second)] == ["waiting"] * 2
    later.cancel(wait=60)
    assert output(second) == ["second"]


def test_a_script_runs_where_the_submit_says(project: Project) -> None:
    script = "#!/bin/bash\n#SBATCH -N2 -n3\necho script\nsrun sh -c 'echo task $SLURM_PROCID/$SLURM_NTASKS'\n"
    tasks = ["task 0/3", "task 1/3", "task 2/3"]
    assert sorted(project.run(script)) == ["script", *tasks]
    assert sorted(project.run(script, "--run-on every-node")) == ["script", "script", *tasks]
