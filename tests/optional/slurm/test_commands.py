"""Slurm's commands inside a job, and on a user's PATH."""

import re
from typing import Any

import pytest

from tests.integration.daemon import wait_for
from tests.optional.slurm.project import Project, lines, output


@pytest.fixture
def slurm(project: Project) -> Project:
    return project.with_commands()


def printed(project: Project, line: str) -> list[str]:
    done = project.shell(line)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def numbered(project: Project, number: str) -> Any:
    return project.daemon.client().job(number)


def test_a_requeued_job_continues_with_its_files_whatever_its_exit_code(project: Project) -> None:
    (project.directory / "deleted").touch()
    job = project.submit("""#!/bin/bash
#SBATCH --time=10
trap 'scontrol requeue $SLURM_JOB_ID; exit 0' USR1
if [ -z "$SLURM_RESTART_COUNT" ]; then
    echo $SLURM_JOB_ID > saved; rm deleted; ln -s /etc outside; ln -s "$PWD/saved" latest; mkfifo pipe
    kill -USR1 $$; sleep 600
fi
test -L outside && test ! -e deleted && test "$(readlink latest)" = saved &&
echo done $SLURM_RESTART_COUNT $(cat saved) $SLURM_JOB_ID $(squeue -h -j $SLURM_JOB_ID -o '%T %l')
""")
    number = job.status()["number"]
    assert output(job)[-1] == f"done 1 {number} {number} RUNNING 10:00"
    assert job.status()["replicas"][0]["retries"] == 0


def test_a_job_submits_the_next_one_with_the_files_that_it_wrote(project: Project) -> None:
    (project.directory / ".gitignore").write_text("saved\n")
    (project.directory / "next.sh").write_text("#!/bin/sh\ncat saved\n")
    script = "#!/bin/sh\necho half > saved\nsbatch --dependency=afterok:$SLURM_JOB_ID next.sh 2>&1 | grep ^Sub\n"
    (announced,) = project.run(script)
    assert output(numbered(project, announced.removeprefix("Submitted batch job "))) == ["half"]


def test_the_sbatch_on_the_path_passes_on_every_variable_that_is_no_credential(slurm: Project) -> None:
    """A Hydra sweep used to run with the default of a variable that only its configuration names."""
    (slurm.directory / "sub").mkdir()
    variables = "DATA_ROOT=/real MAX_TOKENS=5 OPENAI_KEY=k DB_PASS=p HF_TOKEN=t"
    (number,) = printed(slurm, f"{variables} sbatch --parsable --chdir sub --wrap env")
    job = numbered(slurm, number)
    assert set(variables.split()) & set(output(job)) == {"DATA_ROOT=/real", "MAX_TOKENS=5"}
    assert f"SLURM_SUBMIT_DIR={slurm.directory}" in output(job)
    assert printed(slurm, f"sacct -n -P -o JobID,State -j {job.id}") == [f"{number}|COMPLETED"]


@pytest.mark.full
def test_the_commands_on_the_path_follow_an_array(slurm: Project) -> None:
    wrapped = "echo task $SLURM_JOB_ID; test $SLURM_ARRAY_TASK_ID = 0 || exit 3; exec sleep 600"
    (number,) = printed(slurm, f"sbatch --parsable -J My_Sweep --array=0-5%2 --wrap '{wrapped}'")
    first = slurm.directory / f"slurm-{number}_0.out"
    wait_for(lambda: first.exists() and first.read_text() == f"task {number}\n")
    wait_for(lambda: numbered(slurm, number).status()["tasks"]["failed"] == 5)
    assert printed(slurm, "squeue -h -u $USER -n My_Sweep -o '%i %j %t'") == [f"{number}_0 My_Sweep R"]
    third = int(number) + 3
    assert printed(slurm, f"sacct -o JobID,State,ExitCode -P -j {third}")[1:] == [f"{number}_3|FAILED|3:0"]
    assert printed(slurm, f"gpulayer job logs {third} | grep task") == [f"task {third}"]
    assert "is task 3 of the array" in slurm.shell(f"gpulayer job cancel {third}").stderr
    printed(slurm, f"scancel {number}_0")
    assert numbered(slurm, number).wait(60)["tasks"]["cancelled"] == 1


def test_the_tables_have_the_layout_of_slurms(slurm: Project) -> None:
    """The expected lines are those of Slurm 22.05, apart from the values."""
    (first,) = printed(slurm, "sbatch --parsable -p all -t 90 --wrap 'sleep 600'")
    (array,) = printed(slurm, f"sbatch --parsable -p all -J Long_name_here -a 0-5 -d afterok:{first} --wrap true")
    user = numbered(slurm, first).status()["owner"][:8]
    assert printed(slurm, f"scancel {array}_[4-5]; squeue -j {array}") == [
        "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)",
        f"        {array}_[0-3]       all Long_nam {user:>8} PD       0:00      1 (Dependency)",
    ]
    assert printed(slurm, f"squeue -j {array}_1 -O jobid,timeleft,name:5,state:.12") == [
        "JOBID               TIME_LEFT           NAME        STATE",
        f"{int(array) + 1}                UNLIMITED           Long_     PENDING",
    ]
    wait_for(lambda: numbered(slurm, first).status()["state"] == "running")
    assert re.fullmatch(r"1:[23].:..", printed(slurm, f"squeue -h -j {first} -o %L")[0])
    assert {"JobState=RUNNING", "TimeLimit=01:30:00"} <= set(printed(slurm, f"scontrol -o show job {first}")[0].split())
    printed(slurm, f"scontrol requeue {first}")
    wait_for(lambda: "Restarts=1" in printed(slurm, f"scontrol -o show job {first}")[0])
    for line in ("squeue -j 999", "scontrol requeue 999", f"scontrol requeue {array}", "scancel", "scancel abc"):
        failed = slurm.shell(line)
        assert (failed.returncode, failed.stderr.partition(": error: ")[0]) == (1, line.split()[0])
    printed(slurm, "scancel -u $USER")
    wait_for(lambda: not printed(slurm, "squeue -h"))
    assert printed(slurm, f"sacct -n -b -j {first}")[0].split()[:2] == [first, "CANCELLED"]


@pytest.mark.full
def test_sbatch_waits_for_the_exit_code_also_inside_a_job(slurm: Project) -> None:
    done = slurm.shell("""sbatch --parsable --wait --wrap 'sbatch -W -o inner.out --wrap "echo inner; exit 4"'""")
    assert done.returncode == 4, lines(numbered(slurm, done.stdout.strip()))
    assert (slurm.directory / "inner.out").read_text() == "inner\n"


@pytest.mark.full
def test_a_next_job_that_is_refused_fails_the_job_but_a_listing_does_not(project: Project) -> None:
    job = project.submit("#!/bin/sh\nsbatch --secret OTHER --wrap true\nexit 0\n")
    assert job.wait(60)["state"] == "failed"
    assert "a job cannot give another job what it does not have" in "\n".join(lines(job))
    assert project.run("#!/bin/sh\nsqueue --json; sacct -o MaxRSS; scontrol show node; echo on\n")[-1] == "on"


@pytest.mark.full
@pytest.mark.parametrize("mode", ["first-node", "every-node"])
def test_every_rank_of_a_requeued_gang_finds_the_files_of_the_first(project: Project, mode: str) -> None:
    script = """#!/bin/bash
#SBATCH --nodes=2
if [ -z "$SLURM_RESTART_COUNT" ]; then
    if [ $SLURM_NODEID = 0 ]; then echo half > saved; scontrol requeue $SLURM_JOB_ID; fi
    sleep 600
fi
srun cat saved
"""
    assert project.run(script, f"--run-on {mode}")[-2:] == ["half", "half"]


@pytest.mark.full
def test_a_requeued_job_with_a_checkpoint_and_a_setup_has_all_of_its_files(project: Project) -> None:
    script = """#!/bin/bash
if [ -z "$SLURM_RESTART_COUNT" ]; then
    echo in > state/saved; echo beside > saved; scontrol requeue $SLURM_JOB_ID; sleep 600
fi
echo $(cat state/saved saved setups)
"""
    assert project.run(script, "--checkpoint state --setup 'echo setup >> setups'")[-1] == "in beside setup setup"


@pytest.mark.full
def test_a_task_requeues_only_itself(project: Project) -> None:
    job = project.submit("""#!/bin/bash
#SBATCH --array=0-1
if [ $SLURM_ARRAY_TASK_ID$SLURM_RESTART_COUNT = 0 ]; then scontrol requeue $SLURM_JOB_ID; exit 1; fi
echo restarts ${SLURM_RESTART_COUNT-0}
""")
    assert job.wait(60)["state"] == "succeeded"
    assert [lines(job, task)[-1] for task in (0, 1)] == ["restarts 1", "restarts 0"]


def test_a_requeued_job_whose_files_are_gone_does_not_start_from_scratch(project: Project) -> None:
    script = """#!/bin/bash\ntrap '' TERM\necho started\nscontrol requeue $SLURM_JOB_ID\nrm -r "$PWD"\n"""
    status = project.submit(script).wait(60)
    assert (status["state"], status["reason"]["code"]) == ("failed", "inputs_unavailable")


def test_scancel_signals_the_tasks_of_every_node_or_the_script(slurm: Project) -> None:
    job = slurm.submit("""#!/bin/bash
#SBATCH --nodes=2
trap 'echo script; exit 0' USR2
srun sh -c 'trap "echo task" USR1; echo ready; while :; do sleep 0.1; done' &
wait
""")
    number = job.status()["number"]
    wait_for(lambda: lines(job) == ["ready"] * 2 and job.status()["state"] == "running")
    printed(slurm, f"scancel {number} --signal USR1")
    wait_for(lambda: lines(job).count("task") == 2)
    printed(slurm, f"scancel -b -s SIGUSR2 {number}")
    assert "script" in output(job)


@pytest.mark.full
def test_a_job_whose_directory_is_missing_on_its_node_fails_with_the_cause(slurm: Project) -> None:
    (first,) = printed(slurm, "sbatch --parsable --wrap 'sleep 600'")
    (number,) = printed(slurm, f"mkdir gone; (cd gone; sbatch --parsable -d afterany:{first} --wrap true); rmdir gone")
    printed(slurm, f"scancel {first}")
    assert str(slurm.directory / "gone") in numbered(slurm, number).wait(60)["reason"]["text"]
    assert printed(slurm, f"sacct -nP -o State,Reason -j {number}") == ["FAILED|WorkDirMissing"]


@pytest.mark.full
def test_a_rerun_and_a_local_run_have_a_socket_and_a_number_of_their_own(project: Project) -> None:
    job = project.submit("#!/bin/sh\nsqueue -h -j $SLURM_JOB_ID -o %i\n")
    number = job.status()["number"]
    assert (output(job), output(job.rerun())) == ([str(number)], [str(number + 1)])
    local = (
        "gpulayer submit --target local --slurm -- sh -c 'test -S $GPULAYER_JOB_SOCKET; echo $? $GPULAYER_JOB_NUMBER'"
    )
    assert printed(project, local) == ["0 1024"]
    assert "is for batch jobs" in project.shell("gpulayer submit --service --slurm -- true").stderr
