"""Cases in which a real vLLM serves models that were made on this host, so that no weights need to travel.

The cases share one data directory, and with it the stored weights and vLLM's compiled kernels. Each makes what it
needs if an earlier case has not.
"""

import json
import random
import re
import time
from contextlib import contextmanager

from tests.hardware.case import Skipped, case, wait_for
from tests.hardware.host import now
from tests.hardware.node import program, running_node
from tests.null_gpu import tokenizer

QUESTION = "What is the code?"
# New for each run, so that the right answer can only come from this run's training.
ANSWER = f"The code is {random.randrange(1000, 10000)}."
BYTES_ONLY = 256, ["<|endoftext|>", "<|im_start|>", "<|im_end|>"], "<|im_end|>"
TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
LARGE_CARD_MIB_MIN = 22 * 1024
CACHE_TOLERANCE = 0.10
GIB_OF = {"MiB": 1 / 1024, "GiB": 1}
# Qwen3-8B has 36 layers with 8 heads of 128 values, for keys and for values, in 2 bytes each.
CACHE_GIB_PER_TOKEN = 36 * 8 * 128 * 2 * 2 / 2**30


@contextmanager
def model_node(trial):
    """Yield the shared daemon, and its card."""
    engine, card = trial.host.engine_directory(), trial.host.free_card()
    with running_node(trial.host.work / "models", card=card, path=engine) as node:
        node.cancel_all()  # a case that was killed has left its jobs
        yield node, card


def _make(trial, node, name, family, *arguments):
    """Queue the job `name`, unless it has succeeded before. It writes a model into the directory `name`."""
    python = trial.host.engine_directory() / "python"
    if any((job["name"], job["state"]) == (name, "succeeded") for job in node.json("job", "list", "--all")):
        return
    (node.project / f"{name}-tokenizer").mkdir(exist_ok=True)
    tokenizer.write(node.project / f"{name}-tokenizer", family, TEMPLATE)
    node.cli("run", "--detach", "--name", name, *program("make_model", f"{name}-tokenizer", *arguments, python=python))


def _serve_tiny(trial, node, *options):
    _make(trial, node, "train", BYTES_ONLY, "out", QUESTION, ANSWER)
    node.cli("serve", "train:out", "--name", "tuned", *options)


def make_large(trial, node, card):
    """Return the directory of a model with Qwen3-8B's shape."""
    if card.total_mib < LARGE_CARD_MIB_MIN:
        raise Skipped("a GPU with 24 GB")
    _make(trial, node, "fill", tokenizer.QWEN, "large")
    node.cli("job", "wait", "fill")
    return node.project / "large"


def _expect_answer(trial, node):
    answer = node.cli("chat", "tuned", QUESTION).stdout.strip()
    trial.expect_of_card(f"the answer is '{ANSWER}', and not '{answer[:80]}'", lambda: answer == ANSWER)


@contextmanager
def _timed(trial, what):
    began = time.monotonic()
    yield
    trial.figure(f"seconds {what}", time.monotonic() - began)


@case(seconds=240)
def train_and_serve(trial):
    """A tiny model learns one answer in a job, `serve train:out` serves it, and `chat` gives that answer."""
    with model_node(trial) as (node, _):
        with _timed(trial, "to train and to start"):
            _serve_tiny(trial, node)
        trial.figure("the share of the GPU", node.job("tuned")["gpus"])
        _expect_answer(trial, node)


def _plan_of(node, *options):
    """Return the share of the GPU, and the GiB on each line of the plan's arithmetic."""
    plan = json.loads(node.cli("serve", "./large", *options, "--dry-run", "--json").stdout)
    text = "\n".join(plan["explanation"])
    lines = re.findall(r"(usable|weights|working memory|KV cache|spare)(?::.* =)? +([\d.]+) ([MG]iB)", text)
    return plan["spec"]["gpus"], {name: round(float(number) * GIB_OF[unit], 2) for name, number, unit in lines}


def _compare_with_plan(trial, node, card, *options):
    _, planned = _plan_of(node, *options)
    trial.figure("the plan, GiB", planned)
    with _timed(trial, "to store the weights and to start"):
        node.cli("serve", "./large", "--name", "large", *options)
    node.cli("chat", "large", QUESTION)

    output = node.output("large")
    weights = float(re.findall(r"Model loading took ([\d.]+) GiB", output)[-1])
    tokens = int(re.findall(r"KV cache size: ([\d,]+) tokens", output)[-1].replace(",", ""))
    cache, used = tokens * CACHE_GIB_PER_TOKEN, (now(card).used_mib - card.used_mib) / 1024
    found = {"in all": used, "weights": weights, "the rest": used - weights - cache, "KV cache": cache}
    trial.figure("vLLM and nvidia-smi, GiB", {name: round(gib, 2) for name, gib in found.items()})
    ratio = trial.figure("planned KV cache / vLLM's", round((planned["KV cache"] + planned.get("spare", 0)) / cache, 3))
    trial.expect("the planned weights are within 2 %", abs(planned["weights"] / weights - 1) <= 0.02)
    # The null GPU only assumes the size of a context, and its graphs take nothing.
    trial.expect_of_card("the planned KV cache is within 10 %", lambda: abs(ratio - 1) <= CACHE_TOLERANCE)
    return used


@case(seconds=420)
def whole_card(trial):
    """A model of Qwen3-8B's shape gets the KV cache that the plan has promised, on a whole GPU."""
    with model_node(trial) as (node, card):
        with _timed(trial, "to make the weights"):
            make_large(trial, node, card)
        _compare_with_plan(trial, node, card, "--gpus", "1")


@case(seconds=420)
def share_of_card(trial):
    """With default options, the same model gets a share of a large GPU, and stays within that share."""
    with model_node(trial) as (node, card):
        make_large(trial, node, card)
        share = trial.figure("the share of the GPU", _plan_of(node)[0])
        if share >= 1:
            raise Skipped("a GPU of which the model needs only a share")
        used = _compare_with_plan(trial, node, card)
        allowed = trial.figure("the share, GiB", share * card.total_mib / 1024)
        trial.expect_of_card("the model stays within its share", lambda: used <= allowed)


@case(seconds=480)
def turns(trial):
    """Two models and a `run` take turns on one GPU, and each finds its memory free."""
    with model_node(trial) as (node, card):
        make_large(trial, node, card)
        with _timed(trial, "to start the tiny model"):
            _serve_tiny(trial, node, "--gpus", "1")
        with _timed(trial, "until the large model has taken its place"):
            node.cli("serve", "./large", "--name", "large", "--gpus", "1")
        node.cli("chat", "large", QUESTION)
        trial.expect("the tiny model has yielded", node.job("tuned")["ready"] == 0)

        # A model that had not left would make this allocation fail.
        nearly_all = str(int((card.total_mib - card.used_mib) * 0.9 / 1024))
        with _timed(trial, "for a run that takes the large model's place"):
            node.cli("run", *program("hold", nearly_all, "0"))
        with _timed(trial, "until the tiny model has woken and answered"):
            _expect_answer(trial, node)
        trial.expect("no model was restarted", [node.job(name)["restarts"] for name in ("tuned", "large")] == [0, 0])
        node.cancel_all()
        wait_for(node.is_free)


CASES = [train_and_serve, whole_card, share_of_card, turns]
