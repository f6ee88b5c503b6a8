"""Steps on two real nodes. tests/real_slurm compares many more scripts with Slurm."""

import hashlib
import sys

import pytest

from tests.integration.daemon import is_alive, wait_for
from tests.optional.slurm.project import lines, output
from tests.platforms.tools import conda_environment

HEAD = "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1\n"
FIRST_NODE = "--run-on first-node"


def test_a_worker_lives_while_the_driver_runs_and_gets_the_scripts_values(project):
    """The worker's node used to finish its own copy of the script, with another port, and kill the worker."""
    found = project.run(f"""{HEAD}export MASTER_PORT=$(shuf -i 20000-60000 -n 1)
mkfifo {project.directory}/pipe
srun -N1 -n1 -r1 sh -c 'sleep 1; echo $GPULAYER_REPLICA $MASTER_PORT > {project.directory}/pipe; exec sleep 300' &
srun -N1 -n1 -r0 sh -c 'read rank port < {project.directory}/pipe; echo $rank $((port - MASTER_PORT))'
""")
    assert found == ["1 0"]


def test_each_node_keeps_its_own_gpus_and_gets_its_own_paths(project):
    found = project.run(f"""{HEAD}#SBATCH --gpus-per-node=2
export OUT=$PWD/out
srun -n4 --gpus-per-task=1 sh -c 'case $GPULAYER_GPU_UUIDS in *$CUDA_VISIBLE_DEVICES*) echo $CUDA_VISIBLE_DEVICES; esac
test $OUT = $(pwd)/out -a $0 = $GPULAYER_SANDBOX/work -a -d $SLURM_TMPDIR' $PWD
""")
    assert len(set(found)) == 4


@pytest.mark.full
def test_torchrun_waits_only_for_the_nodes_of_its_step(project):
    show = "sh -c 'echo $PET_NODE_RANK/$PET_NNODES'"
    found = project.run(f"{HEAD}{show}\nsrun {show} | sort\nsrun -N1 -n1 -r1 {show}\nPET_NNODES=1:2 srun -n1 {show}\n")
    assert found == ["0/1", "0/2", "1/2", "0/1", "0/1:2"]


def test_a_step_returns_the_highest_code_unless_the_first_failure_kills_the_others(project):
    """The second task ends only after the first is gone."""
    (project.directory / "task").write_text("""
if [ $SLURM_PROCID = 0 ]; then echo $$ > pid; eval "$1"; fi
until [ -s pid ] && ! kill -0 $(cat pid); do sleep 0.05; done
sleep 0.2; eval "$2"
""")
    found = project.run("""#!/bin/bash
#SBATCH --ntasks=2
step() { rm -f pid; srun $3 sh task "$1" "$2" 2>/dev/null; echo $?; }
step 'exit 7' 'exit 3'
step 'exit 3' 'kill -9 $$'
step 'exit 3' 'sleep 30; echo survived' --kill-on-bad-exit
step 'exit 0' 'exit 4' --kill-on-bad-exit
""")
    assert found == ["7", "137", "3", "4"]


def test_files_reach_the_other_node_and_come_back(project):
    (project.directory / "old").write_text("shipped\n")
    found = project.run(f"""{HEAD}echo $PWD/value > config; echo prepared > value; rm old
srun sh -c 'cat $(cat config); ls old 2>/dev/null; echo $SLURM_PROCID | tee part-$SLURM_PROCID > disputed'
cat part-*
srun cat disputed | sort
""")
    warnings = [line for line in found if "both written 'disputed', and each keeps its own" in line]
    assert len(warnings) == 1
    assert [line for line in found if line not in warnings] == ["prepared", "prepared", "0", "1", "0", "1"]


@pytest.mark.full
def test_a_script_gets_the_files_of_an_earlier_one_and_the_cpus_of_an_exclusive_node(project):
    first = project.submit("#!/bin/sh\necho result > out\n")
    script = "#!/bin/sh\ncat $GPULAYER_INPUTS/*/out; test $SLURM_CPUS_ON_NODE = $(nproc)\n"
    assert project.run(script, f"--exclusive --after {first.id}:out -d afterany:{first.id}") == ["result"]


def test_a_step_fails_the_job_if_the_script_has_written_too_much_for_it(project):
    job = project.submit(f"{HEAD}truncate -s 5G data\nsrun true\nsleep 300\n", FIRST_NODE)
    assert job.wait(120)["state"] == "failed"
    assert "more than 4 GiB that 127.0.0.1 lacks, such as 'data'" in lines(job)[-1]


def test_what_an_earlier_step_has_written_is_left_behind_if_it_is_too_large(project):
    found = project.run(f"{HEAD}srun sh -c 'truncate -s 5G shard-$SLURM_PROCID'\nsrun sh -c 'ls shard-*' | sort\n")
    assert {"shard-0", "shard-1"} < set(found)
    assert any("only 127.0.0.1 has 'shard-1'" in line for line in found)
    assert any("does not get 'shard-0'" in line for line in found)


def test_a_step_that_cannot_be_supported_fails_the_job_before_the_next_command(project):
    """The next command began while the script was being stopped, missed the signal, and kept the GPUs for 35 s."""
    job = project.submit("#!/bin/bash\nsrun $(echo --multi-prog) x\necho went on\nsleep 300\n")
    assert job.wait(120)["state"] == "failed"
    assert "went on" not in lines(job)
    assert "--multi-prog" in lines(job)[-1]


@pytest.mark.full
def test_a_loop_around_srun_keeps_its_input(project):
    found = project.run("""#!/bin/bash
printf 'a\\nb\\n' > list
while read line; do srun -n2 echo file $line; done < list
cat list | while read line; do srun echo pipe $line; done
""")
    assert found == ["file a", "file a", "file b", "file b", "pipe a", "pipe b"]


@pytest.mark.full
def test_a_step_has_the_scripts_functions_and_outlasts_its_reader_and_a_signal_to_the_group(project):
    found = project.run(f"""{HEAD}work() {{ seq 3; sleep 0.5; echo more; touch done-$SLURM_PROCID; }}
export -f work
trap : USR1; kill -USR1 0
srun bash -c work <&- | head -1
ls done-*
""")
    assert found == ["1", "done-0", "done-1"]


@pytest.mark.full
def test_a_trap_at_the_time_limit_can_run_a_step_and_requeue_the_gang(project):
    """The other rank used to time out first, which ended the job."""
    found = project.run(
        f"""{HEAD}#SBATCH --time=0:10
test -z "$SLURM_RESTART_COUNT" || {{ echo again; exit 0; }}
trap 'sleep 2; srun echo cleanup; scontrol requeue $SLURM_JOB_ID; exit 0' TERM
srun sleep 300 & wait
""",
        "--stop-grace 10m",
    )
    assert found[-1] == "again"


@pytest.mark.parametrize("trap", ["exit 0", pytest.param("srun echo cleanup", marks=pytest.mark.full)])
def test_a_cancelled_script_does_not_wait_for_nodes_that_have_stopped(project, trap):
    script = f"{HEAD}trap '{trap}' TERM\nsrun sh -c 'echo ready; exec sleep 300' & wait\n"
    job = project.submit(script, "--stop-grace 5m")
    wait_for(lambda: lines(job) == ["ready", "ready"])
    job.cancel(wait=60)
    assert job.status()["state"] == "cancelled"


def test_the_tasks_of_a_killed_srun_are_killed(project):
    pid = project.directory / "pid"
    script = f"{HEAD}srun -N1 -n1 -r1 sh -c 'echo $$ > {pid}; exec sleep 300' &\n"
    job = project.submit(script + f"until test -s {pid}; do sleep 0.1; done; kill -9 $!; sleep 300\n")
    task = int(wait_for(lambda: pid.exists() and pid.read_text().strip()))
    wait_for(lambda: not is_alive(task))
    assert job.status()["state"] == "running"
    job.cancel(wait=60)


SAVER = """
import os, signal, time
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
print("ready")
while not stops:
    time.sleep(0.02)
time.sleep(1)
print("saved", os.environ["SLURM_PROCID"], len(stops))
"""


@pytest.mark.parametrize("options", ["", pytest.param("--checkpoint saved", marks=pytest.mark.full)])
def test_a_stop_reaches_each_task_once_and_its_last_output_arrives(project, options):
    (project.directory / "train.py").write_text(SAVER)
    job = project.submit(f"{HEAD}srun {sys.executable} train.py\necho next\n", options)
    wait_for(lambda: lines(job) == ["ready", "ready"])
    job.cancel(wait=60)
    assert sorted(lines(job, 0)[2:]) == ["saved 0 1", "saved 1 1"]


@pytest.mark.full
def test_the_warning_signal_reaches_the_tasks_on_every_node(project):
    task = "trap 'echo warned; exit 0' USR1; sleep 300 & wait"
    script = f'{HEAD}#SBATCH -t 5 --signal=USR1@290\nsrun sh -c "{task}"\n'
    assert project.run(script, FIRST_NODE) == ["warned", "warned"]


@pytest.mark.full
def test_a_tasks_background_process_outlives_its_step(project):
    found = project.run("""#!/bin/bash
srun sh -c '(until test -e go; do sleep 0.1; done; echo late; touch written) &'
touch go; until test -e written; do sleep 0.1; done; sleep 1
""")
    assert found == ["late"]


@pytest.mark.full
def test_the_runner_works_on_the_oldest_python_that_an_image_may_have(project):
    python = conda_environment("python=3.8") / "bin/python"
    (project.directory / "job.sh").write_text(f"""{HEAD}echo shipped > file
echo input | srun -l -o out-%t sh -c 'cat - file; hostname'
cat out-1
scontrol show job $SLURM_JOB_ID >&2 && squeue >&2 && sacct >&2 && scancel -n nothing && echo commands
""")
    line = project.shell("gpulayer sbatch --dry-run job.sh").stdout
    assert "p=$GPULAYER_PYTHON" in line
    job = project.shell(line.replace("p=$GPULAYER_PYTHON", f"p={python}")).stdout.strip()
    assert {"input", "shipped", "127.0.0.1", "commands"} <= set(output(project.daemon.client().job(job)))


@pytest.mark.full
def test_a_step_loses_nothing_when_both_daemons_are_killed(project, hosts):
    """The input goes to the other node and comes back, while the daemons on its way die."""
    here = project.directory
    feed = f"{{ seq 300000; touch {here}/half; until test -e {here}/go; do seq 1000; sleep 0.01; done; seq 300000; }}"
    job = project.submit(f"{HEAD}{feed} | tee {here}/sent | srun -N1 -n1 -r1 cat | sha256sum\nsrun echo again\n")
    wait_for((here / "half").exists)
    for daemon in reversed(hosts.all):
        daemon.kill9()
        daemon.start()
    (here / "go").touch()
    found = [line for line in output(job) if not line.startswith("srun: waiting")]
    assert found == [f"{hashlib.sha256((here / 'sent').read_bytes()).hexdigest()}  -", "again", "again"]
