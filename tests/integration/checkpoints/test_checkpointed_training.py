"""PyTorch, Hugging Face's Trainer and Lightning resume from checkpoints that real daemons move between nodes."""

import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.integration.conftest import ONE_GPU, cancel_live_jobs
from tests.integration.daemon import ENDED, end_process, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.training import OPTIONS, START_SECONDS, needs, wait_line

pytestmark = pytest.mark.full

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]

# The first attempt trains until it is stopped. It then needs more batches than its workers have prefetched.
PLAIN = """
import os, signal, time, torch
path, stopping = os.environ["GPULAYER_CHECKPOINT"] + "/state.pt", []
model = torch.nn.Linear(4, 1)
optimizer, step = torch.optim.SGD(model.parameters(), lr=0.01), 0
if os.path.exists(path):
    weights, step = torch.load(path)
    model.load_state_dict(weights)
last = step + 10 if step else None
batches = iter(torch.utils.data.DataLoader(torch.ones(10**6, 4), num_workers=2, multiprocessing_context="fork"))
signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
while step != last:
    optimizer.zero_grad()
    model(next(batches)).square().mean().backward()
    optimizer.step()
    step += 1
    print("attempt", os.environ["GPULAYER_ATTEMPT"], "step", step)
    if stopping and last is None:
        last = step + 10
    time.sleep(0.02)
torch.save((model.state_dict(), step), path + ".tmp")
os.rename(path + ".tmp", path)
"""

# Rank 0 waits at the step that $HOLD_<attempt> names, so that the test decides where training is interrupted.
COMMON = """
import os, signal, time, torch
directory, rank, stopping = os.environ["GPULAYER_CHECKPOINT"], int(os.environ["RANK"]), []
attempt = os.environ["GPULAYER_ATTEMPT"]
torch.manual_seed(0)
rows = torch.randn(400, 4)

def must_stop(step):
    print("attempt", attempt, "step", step)
    if rank == 0 and os.environ.get(f"HOLD_{attempt}") == str(step):
        print("holding in attempt", attempt)
        while not stopping:
            time.sleep(0.05)
    votes = torch.tensor(len(stopping))
    torch.distributed.all_reduce(votes)
    return bool(votes)

def report(step, model):
    print("ended", step, [each.tolist() for each in model.parameters()])
"""

TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}

class SaveOnStop(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))

    def on_step_end(self, args, state, control, **_):
        if must_stop(state.global_step):
            control.should_save = control.should_training_stop = True

arguments = TrainingArguments(
    directory, max_steps=30, save_steps=10, save_total_limit=2, learning_rate=0.01, per_device_train_batch_size=2,
    use_cpu=True, ddp_backend="gloo", disable_tqdm=True, report_to=[],
)
torch.manual_seed(0)
trainer = Trainer(Model(4, 1), arguments, train_dataset=[{"x": row} for row in rows], callbacks=[SaveOnStop()])
trainer.train(resume_from_checkpoint=get_last_checkpoint(directory))
if trainer.state.global_step == 30:
    report(30, trainer.model)
"""

# Lightning does not restore its position within an epoch, so the step selects the rows.
LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
last = directory + "/last.ckpt"

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return (self.layer(rows[2 * self.global_step + rank]) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

class SaveOnStop(lightning.Callback):
    def on_train_start(self, trainer, model):
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))

    def on_train_batch_end(self, trainer, *_):
        if must_stop(trainer.global_step):
            trainer.save_checkpoint(last)
            trainer.should_stop = True

trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=1, num_nodes=int(os.environ["NNODES"]), max_steps=30, logger=False,
    enable_progress_bar=False, enable_model_summary=False,
    callbacks=[SaveOnStop(), ModelCheckpoint(directory, every_n_train_steps=10, save_last=True,
                                             enable_version_counter=False)],
)
torch.manual_seed(0)
trainer.fit(model := Model(), torch.utils.data.DataLoader(rows), ckpt_path=last if os.path.exists(last) else None)
if trainer.global_step == 30:
    report(30, model)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("training"), 4, config=ONE_GPU)
    try:
        # The leader runs no job, so that a lost host causes no election.
        leader = made.start().leader()
        leader.call("POST", f"/v1/nodes/{leader.name}/cordon", {})
        yield made
    finally:
        made.end()


@pytest.fixture
def hosts(shared):
    yield shared
    for each in shared.all:
        if not each.is_running:
            each.start()
    cancel_live_jobs(shared.leader())


def steps(daemon, job, attempt, rank=0):
    lines = (each for each in daemon.output(job, f"replica={rank}") if each.startswith(f"attempt {attempt} step "))
    return [int(each.split()[-1]) for each in lines]


def submit_gang(daemon, script, holds=(), **more):
    env = OPTIONS["env"] | {f"HOLD_{attempt}": str(step) for attempt, step in enumerate(holds, 1)}
    options = {"nodes": 2, "checkpoint_every_seconds": 1, "lost_after_seconds": 0, "retries": 1, "env": env}
    return daemon.batch([*TORCHRUN, str(script)], **OPTIONS | options | more)


def results(daemon, job):
    wait_line(daemon, job, "ended")
    assert daemon.wait_ended(job)["state"] == "succeeded"
    return [each for each in daemon.output(job) if each.startswith("ended")]


def wait_for_copy(hosts, job):
    """Wait until the committed copy of rank 0 has the files of its sandbox."""
    daemon = hosts.leader()

    def files(root):
        return {(each.relative_to(root), each.stat().st_mtime_ns) for each in root.rglob("*") if each.is_file()}

    def serials():
        copies = (each for host in hosts.all for each in host.data_dir.glob(f"checkpoints/{job}.0.*") if each.is_dir())
        with suppress(FileNotFoundError):  # an older copy is being deleted
            return [int(each.suffix[1:]) for each in copies if files(each) == saved]

    saved = files(Path(daemon.replica(job)["sandbox"]) / "work" / "ckpt")
    serial = min(wait_for(serials))
    daemon.wait_replica(job, lambda each: (each["checkpoint"]["copied_at_utc"] or 0) * 1000 >= serial)


def lose_host_of_rank_0(hosts, job):
    name = hosts.leader().replica(job)["node"]
    victim = next(each for each in hosts.all if each.name == name)
    victim.kill9()
    for pid in (*victim.shims_on_host(), *victim.runs_on_host()):
        end_process(pid)


@needs("torch")
@pytest.mark.parametrize("wrapper", [["sh", "-c", '"$0" "$1"; echo done', sys.executable], TORCHRUN], ids=["sh", "run"])
def test_a_pytorch_job_with_loader_workers_loses_no_step_when_it_is_preempted_and_moves(hosts, tmp_path, wrapper):
    daemon = hosts.leader()
    (script := tmp_path / "train.py").write_text(PLAIN)
    job = daemon.batch([*wrapper, str(script)], **OPTIONS)
    wait_line(daemon, job, "attempt 1 step 5")
    first = daemon.replica(job)["node"]
    daemon.batch(SLEEP, gpus=1, node=first)
    wait_for(lambda: daemon.job(job)["state"] in ENDED, START_SECONDS, what=lambda: daemon.job(job))
    assert daemon.job(job)["state"] == "succeeded"
    assert daemon.replica(job)["node"] != first
    before, after = steps(daemon, job, 1), steps(daemon, job, 2)
    assert before + after == list(range(1, len(before) + 11))


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(TRAINER, id="trainer", marks=needs("torch", "transformers", "accelerate")),
        pytest.param(LIGHTNING, id="lightning", marks=needs("torch", "lightning")),
    ],
)
def test_a_gang_that_is_preempted_and_loses_a_host_ends_with_the_weights_of_an_undisturbed_run(hosts, tmp_path, source):
    daemon = hosts.leader()
    (script := tmp_path / "train.py").write_text(COMMON + source)
    undisturbed = results(daemon, submit_gang(daemon, script))

    job = submit_gang(daemon, script, holds=(13, 25))
    wait_line(daemon, job, "holding in attempt 1")
    urgent = daemon.batch(SLEEP, gpus=1, node=daemon.replica(job)["node"])
    wait_line(daemon, job, "holding in attempt 2")
    assert steps(daemon, job, 2)[0] == steps(daemon, job, 2, rank=1)[0] == 14
    daemon.cancel(urgent)

    wait_for_copy(hosts, job)
    lose_host_of_rank_0(hosts, job)
    assert results(daemon, job) == undisturbed
    assert steps(daemon, job, 3) == steps(daemon, job, 3, rank=1) == list(range(21, 31))


@needs("torch", "transformers", "accelerate")
def test_trainer_starts_again_on_every_rank_if_its_first_save_is_lost_with_rank_0(hosts, tmp_path):
    """Rank 1 used to keep checkpoint-10, which has only its random state, and failed to resume from it."""
    daemon = hosts.leader()
    (script := tmp_path / "train.py").write_text(COMMON + TRAINER)
    job = submit_gang(daemon, script, holds=(13,), checkpoint_every_seconds=3600)
    wait_line(daemon, job, "holding in attempt 1")
    assert daemon.replica(job)["checkpoint"]["copy_node"], "the empty directory is copied at the start"
    lose_host_of_rank_0(hosts, job)
    assert len(results(daemon, job)) == 2
    assert steps(daemon, job, 2, rank=1) == list(range(1, 31))
