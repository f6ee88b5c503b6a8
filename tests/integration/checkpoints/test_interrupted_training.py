"""Trainer and Lightning are stopped at random moments, and still end as an undisturbed run does.

The scripts have no handler for the stop signal, and spend most of their time saving. One node has a small disk.
"""

import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from tests.accounts import require_mount_namespaces
from tests.integration.checkpoint_copies import in_sandboxes, resume
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import ENDED, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.preempting import preempt, running
from tests.integration.training import OPTIONS, START_SECONDS, needs, wait_line
from tests.suite import SEED

pytestmark = pytest.mark.full

STOPS = int(os.environ.get("GPULAYER_TEST_TRAINING_STOPS", "4"))
STEPS_PER_STOP = 20
STEPS = STEPS_PER_STOP * (STOPS + 1)
DISK_MIB, SAVE_MIB = 256, 16

COMMON = f"""
import contextlib, os, sys, time, torch
directory, steps = os.environ["GPULAYER_CHECKPOINT"], {STEPS}
torch.manual_seed(0)
rows, ballast = torch.randn(2 * steps, 4), torch.ones({SAVE_MIB} * 2**18)
say = lambda *words: print(os.environ["GPULAYER_ATTEMPT"], *words)
weights = lambda model: [each.tolist() for each in model.parameters()]

def score(step):
    "The best model changes often, and for the last time well before the end."
    return abs(step - 0.6 * steps) + step * 7 % 11

def pace(step):
    say("step", step)
    while step == steps - 1 and not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    time.sleep(0.01)

@contextlib.contextmanager
def saving():
    say("saving")
    yield
    say("saved")
"""

TRAINER = """
import transformers
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean(), "logits": x}

class Pace(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        pace(state.global_step)
        self.final = weights(model)

class Trainer(transformers.Trainer):
    _save_checkpoint = saving()(transformers.Trainer._save_checkpoint)

arguments = transformers.TrainingArguments(
    directory, max_steps=steps, save_steps=2, eval_strategy="steps", eval_steps=2, save_total_limit=2,
    load_best_model_at_end=True, metric_for_best_model="score", greater_is_better=False, learning_rate=0.01,
    per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True, report_to=[],
)
model, data = Model(4, 1), [{"x": row, "labels": torch.ones(1)} for row in rows]
model.register_buffer("ballast", ballast)
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data[:2], callbacks=[paced := Pace()],
                  compute_metrics=lambda _: {"score": score(trainer.state.global_step)})
trainer.remove_callback(transformers.PrinterCallback)
trainer.train(resume_from_checkpoint=get_last_checkpoint(directory))
print("ended", paced.final, "best", trainer.state.best_global_step, weights(model))
"""

LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.register_buffer("ballast", ballast)

    def training_step(self, batch):
        pace(self.global_step + 1)
        self.log("score", float(score(self.global_step + 1)))
        return (self.layer(rows[self.global_step]) - 1).square().mean()

    def test_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

class Trainer(lightning.Trainer):
    save_checkpoint = saving()(lightning.Trainer.save_checkpoint)

saves = ModelCheckpoint("ckpt", monitor="score", save_top_k=1, every_n_train_steps=2, save_last=True)
trainer = Trainer(accelerator="cpu", max_steps=steps, logger=False, enable_progress_bar=False,
                  enable_model_summary=False, callbacks=[saves])
loader, last = torch.utils.data.DataLoader(rows), "ckpt/last.ckpt"
trainer.fit(model := Model(), loader, ckpt_path=last if os.path.exists(last) else None)
final = weights(model)
trainer.test(model, loader, ckpt_path="best", verbose=False)
print("ended", final, "best", saves.best_model_score.item(), weights(model))
"""


@pytest.fixture
def hosts(tmp_path):
    require_mount_namespaces()
    (disk := tmp_path / "disk").mkdir()
    made = Hosts(tmp_path, 2, config=ONE_GPU)
    made[2].place(disk / "data")
    with ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "gpulayer-test", disk], check=True)
        stack.callback(subprocess.run, ["umount", "-l", disk], check=True)
        yield stack.enter_context(running(made))


def lines_of(daemon, job, attempt):
    return [each.partition(" ")[2] for each in daemon.output(job) if each.startswith(f"{attempt} ")]


def wait_for_step(daemon, job, attempt, step):
    def has_reached():
        assert daemon.job(job)["state"] not in ENDED, "\n".join(each["text"] for each in daemon.log_lines(job)[-40:])
        return any(int(each[5:]) >= step for each in lines_of(daemon, job, attempt) if each.startswith("step "))

    wait_for(has_reached, START_SECONDS, what=lambda: daemon.job(job))


def wait_for_start(daemon, job, first):
    """Return the attempt that trains, from `first` on. A node without room for the checkpoint refuses an attempt."""

    def training():
        assert daemon.job(job)["state"] not in ENDED, "\n".join(each["text"] for each in daemon.log_lines(job)[-40:])
        attempt = daemon.replica(job)["attempt"]
        return attempt >= first and lines_of(daemon, job, attempt) and attempt

    return wait_for(training, START_SECONDS, what=lambda: daemon.job(job))


def fill_until_it_ends(hosts, job, free_bytes):
    """Keep less room on the small disk than one save needs."""
    path = hosts[2].data_dir.parent / "filler"

    def has_ended():
        with open(path, "ab") as file, suppress(OSError):  # the job was faster
            excess = shutil.disk_usage(path).free - free_bytes
            os.posix_fallocate(file.fileno(), file.tell(), max(1, excess))
        return hosts[1].job(job)["state"] in ENDED or hosts[1].replica(job)["node"] != "n2"

    wait_for(has_ended, START_SECONDS)
    path.unlink()


def stop(hosts, job, how, chance):
    daemon = hosts[1]
    match how:
        case "preempt":
            daemon.cancel(preempt(daemon, job))
        case "cancel":
            daemon.cancel(job)
        case "kill":
            os.kill(daemon.replica(job)["pid"], signal.SIGKILL)
        case "fill":
            fill_until_it_ends(hosts, job, chance.randint(2**20, (SAVE_MIB - 1) * 2**20))


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(TRAINER, id="trainer", marks=needs("torch", "transformers", "accelerate")),
        pytest.param(LIGHTNING, id="lightning", marks=needs("torch", "lightning")),
    ],
)
def test_training_that_is_stopped_at_random_ends_with_the_weights_and_the_best_model_of_an_undisturbed_run(
    hosts, tmp_path, source
):
    daemon, chance, counts = hosts[1], random.Random(SEED), Counter()
    (script := tmp_path / "train.py").write_text(COMMON + source)
    undisturbed = wait_line(daemon, daemon.batch([sys.executable, str(script), "/"], **OPTIONS, node="n1"), "ended")

    daemon.call("POST", "/v1/nodes/n1/cordon", {})
    job, attempt = daemon.batch([sys.executable, str(script), str(tmp_path / "finish")], **OPTIONS), 1
    for number in range(STOPS):
        wait_for_step(daemon, job, attempt, STEPS_PER_STOP * number + chance.randint(1, 10))
        for each in set(in_sandboxes(hosts[2], "j-*")) - set(in_sandboxes(hosts[2], job)):
            shutil.rmtree(each, ignore_errors=True)  # the results of the jobs that were resumed
        # A preemption takes the job to the other node.
        how = ("fill", "preempt", "kill", "preempt", "cancel")[number % 5]
        daemon.call("POST", "/v1/nodes/n1/uncordon", {})
        if how == "fill" and daemon.replica(job)["node"] != "n2":
            how = "preempt"
        time.sleep(chance.uniform(0, 0.1))
        stop(hosts, job, how, chance)
        daemon.wait_job(job, lambda it, last=attempt: it["state"] in ENDED or it["replicas"][0]["attempt"] > last)
        counts[how] += 1
        counts["in mid-save"] += lines_of(daemon, job, attempt)[-1:] == ["saving"]
        job, attempt = (resume(daemon, job), 1) if daemon.job(job)["state"] in ENDED else (job, attempt + 1)
        attempt = wait_for_start(daemon, job, attempt)
        counts["started over"] += lines_of(daemon, job, attempt)[0] == "step 1"

    (tmp_path / "finish").touch()
    print(dict(counts))
    assert wait_line(daemon, job, "ended") == undisturbed
    assert counts["started over"] <= 1, "only the first stop may come before the first save"
