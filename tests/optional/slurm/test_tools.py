"""submitit, Hydra's launcher and Lightning, unchanged, with Slurm's commands on the PATH."""

import sys
from importlib.util import find_spec

import pytest

from tests.integration.daemon import wait_for
from tests.optional.slurm.project import Project, lines, output

pytestmark = pytest.mark.full

SUBMITIT = """
import os, pathlib, time, submitit

def wait_for(condition):
    for _ in range(600):
        if condition():
            return
        time.sleep(0.2)
    raise TimeoutError

class Resuming(submitit.helpers.Checkpointable):
    has_begun = False

    def __call__(self, marker):
        if not self.has_begun:
            self.has_begun = True
            pathlib.Path(marker).touch()
            time.sleep(600)
        return os.environ["SLURM_RESTART_COUNT"]

def rank():
    return submitit.JobEnvironment().global_rank

executor = submitit.AutoExecutor(folder="logs")
print(executor.cluster)
executor.update_parameters(timeout_min=5, slurm_partition="dev", gpus_per_node=1, slurm_array_parallelism=2)
job = executor.submit(pow, 2, 5)
print(job.result(), [each.result() for each in executor.map_array(pow, [1, 2, 3], [2, 2, 2])])
wait_for(lambda: job.get_info(mode="force")["State"] == "COMPLETED")
print(job.state, "ZeroDivisionError" in str(executor.submit(divmod, 1, 0).exception()))

sleeping = executor.map_array(time.sleep, [600] * 3)
states = lambda: [each.get_info(mode="force").get("State") for each in sleeping]
wait_for(lambda: states() == ["RUNNING", "RUNNING", "PENDING"])
for each in reversed(sleeping):
    each.cancel()

preempted = executor.submit(Resuming(), "begun")
wait_for(pathlib.Path("begun").exists)
preempted._interrupt()
executor.update_parameters(timeout_min=1, slurm_signal_delay_s=35)
timed_out = executor.submit(Resuming(), "begun too")
executor.update_parameters(nodes=2, tasks_per_node=2, timeout_min=5, gpus_per_node=0)
print(executor.submit(rank).results(), preempted.result(), timed_out.result())
wait_for(lambda: states() == ["CANCELLED"] * 3)
"""

HYDRA = """
import os, pathlib, hydra

@hydra.main(version_base=None)
def main(config):
    pathlib.Path(f"result-{config.rate}").write_text(os.environ["SLURM_ARRAY_TASK_ID"])

if __name__ == "__main__":
    main()
"""

# The first attempt waits for a file, so the test does not depend on the machine's speed.
LIGHTNING = """
import os, sys, time, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def on_train_start(self):
        print("starts at epoch", self.current_epoch)

    def training_step(self, batch):
        if self.current_epoch == 2 and "SLURM_RESTART_COUNT" not in os.environ:
            print("half done")
            while not os.path.exists(sys.argv[1]):
                time.sleep(0.1)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = lightning.Trainer(max_epochs=5, logger=False, enable_progress_bar=False, enable_checkpointing=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 1)))
print("finished at epoch", trainer.current_epoch)
"""


@pytest.mark.skipif(not find_spec("submitit"), reason="needs submitit")
def test_submitit_gets_results_and_states_cancels_and_requeues(project: Project) -> None:
    (project.directory / "driver.py").write_text(SUBMITIT)
    done = project.with_commands().shell(f"{sys.executable} driver.py")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["slurm", "32 [1, 4, 9]", "COMPLETED True", "[0, 1, 2, 3] 1 1"]


DISTRIBUTED = """
import os, submitit

def rank():
    own = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    exported = submitit.helpers.TorchDistributedEnvironment().export()
    return exported.rank, own.index(os.environ["CUDA_VISIBLE_DEVICES"])

executor = submitit.AutoExecutor(folder="logs")
executor.update_parameters(tasks_per_node=2, gpus_per_node=2)
print(executor.submit(rank).results())
"""


@pytest.mark.skipif(not find_spec("submitit"), reason="needs submitit")
def test_submitit_exports_the_variables_of_torch_with_the_jobs_own_gpus(project: Project) -> None:
    (project.directory / "driver.py").write_text(DISTRIBUTED)
    done = project.with_commands().shell(f"{sys.executable} driver.py")
    assert done.stdout == "[(0, 0), (1, 1)]\n", done.stderr


@pytest.mark.skipif(not find_spec("hydra") or not find_spec("submitit"), reason="needs Hydra's submitit launcher")
def test_hydra_sweeps_through_submitit(project: Project) -> None:
    (project.directory / "app.py").write_text(HYDRA)
    done = project.with_commands().shell(f"{sys.executable} app.py -m hydra/launcher=submitit_slurm +rate=1,2,3")
    assert done.returncode == 0, done.stderr
    assert [(project.directory / f"result-{rate}").read_text() for rate in (1, 2, 3)] == ["0", "1", "2"]


@pytest.mark.skipif(not find_spec("lightning"), reason="needs Lightning")
def test_lightning_requeues_itself_at_its_time_limit_and_finishes(project: Project) -> None:
    (project.directory / "train.py").write_text(LIGHTNING)
    marker = project.directory / "may stop"
    script = f'#!/bin/bash\n#SBATCH --time=30 --signal=SIGUSR1@300\nsrun {sys.executable} train.py "{marker}"\n'
    job = project.submit(script, "--stop-grace 5m")
    wait_for(lambda: "half done" in lines(job), 240)
    assert project.shell(f"gpulayer job update {job.id} --timeout 300s").returncode == 0  # the signal is due now
    wait_for(lambda: any(event["kind"] == "replica.requeued" for event in job.events()))
    assert project.shell(f"gpulayer job update {job.id} --timeout 30m").returncode == 0
    marker.touch()
    assert [line for line in output(job) if " at epoch " in line][-2:] == ["starts at epoch 2", "finished at epoch 5"]
