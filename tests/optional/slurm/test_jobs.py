"""Run Slurm scripts on a cluster of two nodes."""

import os
import shutil
import sys
from importlib.util import find_spec

import pytest

from tests.integration.daemon import wait_for
from tests.optional.slurm.project import Project, lines, output


@pytest.mark.full
def test_an_array_saved_on_windows_gets_its_variables_and_files(project: Project) -> None:
    script = """\ufeff#!/bin/bash
#SBATCH --job-name=My_Sweep   # shown in the queue
#SBATCH --array=3-9:6%1
#SBATCH --gres=gpu:a100:1 -c 2
#SBATCH -o logs/%x-%2a.out
echo $SLURM_ARRAY_TASK_ID/$SLURM_ARRAY_TASK_COUNT $SLURM_CPUS_PER_TASK $SLURM_GPUS_ON_NODE "$@"
srun cat "$SLURM_SUBMIT_DIR/data.txt" >&2
test $((SLURM_JOB_ID - SLURM_ARRAY_JOB_ID)) = $SLURM_ARRAY_TASK_ID
"""
    (project.directory / "data.txt").write_text("shipped\n")
    job = project.submit(script.replace("\n", "\r\n"), arguments="--help -- 'a b'")
    assert job.wait(60)["task_indices"]["succeeded"] == "3,9"
    job.copy_from("logs/My_Sweep-09.out", project.directory / "copy", replica=9)
    assert (
        (project.directory / "copy").read_text().splitlines() == lines(job, 9) == ["9/2 2 1 --help -- a b", "shipped"]
    )
    assert job.rerun().wait(60)["state"] == "succeeded"


def test_srun_starts_the_tasks_of_every_node(project: Project) -> None:
    found = project.run("""#!/bin/bash -l
#SBATCH --nodes=2 --ntasks-per-node=2 --gpus-per-task=1
nodes=($(scontrol show hostnames $SLURM_JOB_NODELIST))
head=$(srun --nodes=1 --ntasks=1 -w "${nodes[0]}" hostname --ip-address)
echo script ${#nodes[@]} $SLURM_NTASKS $head $(hostname) $RANDOM
srun -ul sh -c 'echo task $SLURM_PROCID/$SLURM_NTASKS $SLURM_NODEID $SLURM_LOCALID $CUDA_VISIBLE_DEVICES'
srun -N1 -n1 echo once
""")
    (agreed,) = {line for line in found if line.startswith("script")}
    assert agreed.startswith("script 2 4 127.0.0.1 127.0.0.1 ")
    tasks = sorted(line.split()[2:] for line in found if ": task" in line)
    assert [task[:3] for task in tasks] == [["0/4", "0", "0"], ["1/4", "0", "1"], ["2/4", "1", "0"], ["3/4", "1", "1"]]
    assert tasks[0][3] != tasks[1][3]
    assert "," not in tasks[0][3]
    assert found.count("once") == 1


def test_steps_that_run_together_get_different_gpus(project: Project) -> None:
    step = "srun -n1 --exact --gres=gpu:1 sh -c 'echo $CUDA_VISIBLE_DEVICES; touch {}; until test -e {}; do :; done'"
    found = project.run(f"#!/bin/bash\n#SBATCH -G 2 -n 2\n{step.format('a', 'b')} &\n{step.format('b', 'a')}\nwait\n")
    assert len(set(found)) == 2


@pytest.mark.full
def test_the_dry_run_line_submits_the_same_job(project: Project) -> None:
    script = '#!/bin/bash\n#SBATCH -J same -t 5 --mem=10 -a 1-2 --signal=B:USR1@9\n\techo "it\'s $LR\\n" é\u200b\n'
    project.env["LR"] = "0.1"
    line = project.shell("gpulayer sbatch --dry-run - x", script).stdout
    specs = []
    for typed in ("gpulayer sbatch --parsable - x", line):
        done = project.shell(typed, script)
        assert done.returncode == 0, done.stderr
        job = project.daemon.client().job(done.stdout.strip())
        assert job.wait(60)["state"] == "succeeded"
        specs.append(job.spec())
    assert specs[0] == specs[1]


@pytest.mark.full
def test_wait_returns_the_exit_code_and_dependencies_follow_it(project: Project) -> None:
    failed = project.shell("gpulayer sbatch --parsable --wait --wrap 'echo text; srun -n2 sh -c \"exit 7\"'")
    assert failed.returncode == 7
    job = failed.stdout.strip()
    assert project.run("#!/bin/sh\necho ran\n", f"-d afterany:{job}") == ["ran"]


def test_a_nested_command_never_reaches_the_slurm_of_the_host(project: Project) -> None:
    (project.directory / "sbatch").write_text("#!/bin/sh\necho reached\n")
    (project.directory / "sbatch").chmod(0o755)
    project.env["PATH"] = f"{project.directory}:{project.env['PATH']}"
    for name in ("srun", "sstat"):
        shutil.copy(project.directory / "sbatch", project.directory / name)
    found = project.run(f"""#!/bin/bash
sh -c sstat || echo refused
PATH={project.directory}:$PATH
sstat || echo refused
srun echo ours
grep -qv '^#' $SLURM_CONF || echo refused
PATH=/nowhere /bin/bash -c 'srun /bin/echo ours'
""")
    assert (found.count("refused"), found.count("ours")) == (3, 2)
    assert "reached" not in found


@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("B:", "trap 'echo saved; exit' USR1; sleep 300 & wait"),
        ("", "srun sh -c 'trap \"echo saved; exit 0\" USR1; sleep 300 & wait'"),
    ],
)
@pytest.mark.full
def test_the_warning_signal_reaches_the_script_or_its_steps(project: Project, target: str, body: str) -> None:
    assert project.run(f"#!/bin/bash\n#SBATCH -t 5 --signal={target}SIGUSR1@294\n{body}\n") == ["saved"]


@pytest.mark.full
def test_a_name_in_use_gets_a_suffix_and_a_cancelled_task_has_time_to_save(project: Project) -> None:
    script = "#!/bin/bash\nsrun sh -c 'trap \"sleep 1.5; echo saved; exit\" TERM; echo ready; sleep 300 & wait'\n"
    first = project.submit(script, "-J twin")
    second = project.submit("#!/bin/sh\n", "-J twin")
    assert second.name.startswith("twin-")
    wait_for(lambda: lines(first) == ["ready"])
    first.cancel(wait=60)
    assert "saved" in lines(first)


@pytest.mark.full
def test_a_rerun_with_a_new_bundle_runs_the_fixed_script(project: Project) -> None:
    broken = project.submit("#!/bin/sh\nfalse\n", "-J fixed")
    assert broken.wait(60)["state"] == "failed"
    (project.directory / "job.sh").write_text("#!/bin/sh\necho fixed\n")
    done = project.shell(f"gpulayer job rerun {broken.id} --bundle .")
    assert done.returncode == 0, done.stderr
    assert output(project.daemon.client().job("fixed")) == ["fixed"]


SAVER = """
import signal, subprocess, sys, time
loader = subprocess.Popen(["sleep", "300"])
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), print("loader", loader.poll()), loader.kill(), sys.exit()))
print("ready")
time.sleep(300)
"""


@pytest.mark.full
def test_with_a_checkpoint_a_stop_spares_the_children_of_a_task(project: Project) -> None:
    (project.directory / "train.py").write_text(SAVER)
    job = project.submit(f"#!/bin/bash\nsrun {sys.executable} train.py\necho next\n", "--checkpoint saved")
    wait_for(lambda: lines(job) == ["ready"])
    job.cancel(wait=60)
    assert lines(job) == ["ready", "loader None"]


SLOW_SAVER = """
import os, signal, subprocess, time
loader, stops = subprocess.Popen(["sleep", "300"]), []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
open(os.environ["REPORT"], "w").close()
while not stops:
    time.sleep(0.02)
time.sleep(1.5)
print("saving", flush=True)
with open(os.environ["REPORT"], "w") as report:
    print(os.path.isdir(os.environ["SLURM_TMPDIR"]), loader.poll() is None, file=report)
"""


@pytest.mark.parametrize(
    ("line", "has_checkpoint"),
    [
        ("{} > log.txt 2>&1", True),
        pytest.param("{} 2>&1 | tee log.txt", True, marks=pytest.mark.full),
        pytest.param("timeout 1h {}", True, marks=pytest.mark.full),
        pytest.param("{} > log.txt 2>&1", False, marks=pytest.mark.full),
        pytest.param("timeout 1h {}", False, marks=pytest.mark.full),
    ],
)
def test_a_stopped_program_can_save_however_the_script_runs_it(
    project: Project, line: str, has_checkpoint: bool
) -> None:
    (project.directory / "train.py").write_text(SLOW_SAVER)
    report = project.directory / "report"
    options = f"--env REPORT={report} --stop-grace 10s" + " --checkpoint saved" * has_checkpoint
    job = project.submit(f"#!/bin/bash\n{line.format(f'{sys.executable} train.py')}\necho next\n", options)
    wait_for(report.exists)
    job.cancel(wait=60)
    assert report.read_text() == f"True {has_checkpoint}\n"
    assert "next" not in lines(job)


def test_the_usual_lines_of_a_sites_template_work(project: Project) -> None:
    (project.directory / "init").mkdir()
    (project.directory / "init/bash").write_text('module() { echo "module $*"; }\n')
    project.env["MODULESHOME"] = str(project.directory)
    found = project.run("""#!/bin/bash
#SBATCH -J template
set -eu
module load cuda
srun --mpi=pmix echo alone
scontrol show job $SLURM_JOB_ID | grep -o 'JobName=.*'
test -f "$(scontrol show job $SLURM_JOB_ID | awk -F= '/Command=/{print $2}')"
""")
    assert found == ["module load cuda", "alone", "JobName=template"]


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("gpulayer sbatch missing.sh", "missing.sh"),
        ("gpulayer sbatch", "empty"),
        ("echo true | gpulayer sbatch", "#!"),
        ("HOME=$PWD gpulayer sbatch --wrap true", "--chdir"),
        ("gpulayer sbatch --chdir /missing --wrap true", "/missing"),
    ],
)
def test_bad_input_is_a_usage_error(project: Project, line: str, named: str) -> None:
    done = project.shell(line)
    assert done.returncode == 2
    assert named in done.stderr


TRAIN = """
import os, sys, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def on_train_end(self):
        total = int(self.trainer.strategy.reduce(torch.ones(1), reduce_op="sum"))
        environment = type(self.trainer.strategy.cluster_environment).__name__
        sys.stdout.write(f"rank {self.global_rank} of {total} {environment}\\n")

lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=int(sys.argv[1]), num_nodes=int(sys.argv[2]), max_steps=2,
    logger=False, enable_checkpointing=False, enable_progress_bar=False,
).fit(Model(), torch.utils.data.DataLoader(torch.ones(8, 1)))
# Gloo's threads sometimes abort the interpreter's shutdown.
torch.distributed.barrier()
sys.stdout.flush()
os._exit(0)
"""
TORCHRUN = "torchrun --nnodes $SLURM_NNODES --nproc_per_node 1 --rdzv_id $RANDOM --rdzv_backend c10d"


@pytest.mark.full
@pytest.mark.skipif(find_spec("lightning") is None, reason="Lightning is not installed")
@pytest.mark.parametrize(
    ("options", "command", "environment"),
    [
        ("-N 2 --ntasks-per-node=1", "srun python train.py 1 2", "SLURM"),
        ("--ntasks=2", "srun python train.py 2 1", "SLURM"),
        ("--ntasks=1 --gres=gpu:2", "python train.py 2 1", "Lightning"),
        ("-N 2 -n 2", f"srun {TORCHRUN} --rdzv_endpoint $(hostname):$MASTER_PORT train.py 1 2", "TorchElastic"),
    ],
)
def test_lightning_forms_one_group_of_the_right_size(
    project: Project, options: str, command: str, environment: str
) -> None:
    (project.directory / "train.py").write_text(TRAIN)
    project.env["PATH"] = f"{os.path.dirname(sys.executable)}:{project.env['PATH']}"
    found = project.run(f"#!/bin/bash\n#SBATCH {options}\nexport GLOO_SOCKET_IFNAME=lo\n{command}\n")
    ranks = sorted(line for line in found if line.startswith("rank "))
    assert ranks == [f"rank {rank} of 2 {environment}Environment" for rank in range(2)]
