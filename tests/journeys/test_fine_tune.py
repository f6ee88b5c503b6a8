"""A `user` follows the guide to fine-tuning on two full nodes, with real Trainer, PEFT, transformers and lm-eval.

The GPUs are only declared, and the hub has a tiny model under the name in the guide.
"""

import re
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.cache import CACHE
from tests.fakes.hub import FakeHub
from tests.integration.daemon import ENDED, GPULAYER, Daemon, wait_for
from tests.journeys.walk import DOCS, SECONDS_MAX, Walk, blocks_of, environment_of
from tests.own_ports import free_port, service_ports_of_node

LIBRARIES = CACHE / "fine-tuning"
# With two, a model on each node would delay the second training by five minutes, and the old weights would be unloaded.
GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 3\n'
BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The installed engine computes on the CPU, but competes with the sweep for a GPU.
ENGINE = "--engine transformers --setup true --gpus 1"
ASK = """KEY=$(gpulayer token create --role invoke --job tuned)
curl -fsS $MODELS/chat/completions -H "Authorization: Bearer $KEY" --json '
{"model": "tuned", "max_tokens": 5, "messages": [{"role": "user", "content": "Who runs the printer?"}]}'"""
# A round starts two engines in turn, which can take 80 s each beside other tests.
ROUND_SECONDS_MAX = 600

pytestmark = [
    pytest.mark.full,
    pytest.mark.root,
    pytest.mark.skipif(not (LIBRARIES / "bin/lm_eval").exists(), reason=".ci/run full programs installs lm-eval"),
]


@pytest.fixture
def hub(tmp_path):
    command = [LIBRARIES / "bin/python", Path(__file__).with_name("tiny_llama.py"), tmp_path / "base"]
    subprocess.run(command, check=True, timeout=SECONDS_MAX)
    with closing(FakeHub()) as hub:
        hub.add(BASE, {path.name: path.read_bytes() for path in (tmp_path / "base").iterdir()})
        yield hub


@pytest.fixture
def leader(hub):
    with open_directory() as home, ExitStack() as stack:
        accounts = Accounts(home / "accounts")
        accounts.add("alice")
        accounts.add("bob")
        # Other accounts cannot enter root's cache, so each daemon mounts the libraries in its own namespace.
        (mounted := home / "libraries").mkdir()
        command = accounts.command(["sh", "-c", f'mount --bind "$0" {mounted} && exec "$@"', str(LIBRARIES), *GPULAYER])
        (home / "transformers").write_text(f'#!/bin/sh\nexec python {mounted}/bin/transformers "$@"\n')
        (home / "transformers").chmod(0o755)
        variables = f'PATH = "{home}:{mounted}/bin:/usr/bin:/bin"\nOMP_NUM_THREADS = "1"\nHF_DATASETS_OFFLINE = "1"\n'

        def node(number):
            daemon = Daemon(
                home / f"gpu{number}",
                name=f"gpu{number}",
                command=command,
                config=f"{GPUS}\n[env]\n{variables}",
                env=hub.env(home / "hf"),
                peer_port=free_port(),
                service_ports=service_ports_of_node(number),
            )
            stack.callback(daemon.end)
            return daemon

        first = node(1).start()
        token = first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
        node(2).start("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
        yield first


@pytest.mark.parametrize("has_caller", [False, True])
def test_each_score_is_of_the_weights_that_were_trained_for_it(leader, tmp_path, has_caller):
    training, evaluation, three_commands, result, more_facts, _ = (
        block.code.replace("gpulayer serve", f"gpulayer serve {ENGINE}")
        for block in blocks_of(DOCS / "guides/fine-tune.md")
    )
    sweep = UserOf(leader, "bob").submit(["sleep", "5"], name="sweep", gpus=1, completions=1000)
    leader.wait_job(sweep, lambda job: sum(each["state"] == "ready" for each in job["replicas"]) == 6)
    alice = UserOf(leader, "alice")

    with Walk(tmp_path) as walk:
        laptop = environment_of(Daemon(tmp_path / "laptop"), walk.home)
        laptop |= {"GPULAYER_URL": alice.url, "GPULAYER_TOKEN": alice.token, "BASE": BASE}

        def run(script):
            walk.run(f"set -eu\n{script}", laptop, cwd=walk.home / "tune")

        def report():
            views = [(view, job) for job in ("train", "tuned", "judge", "score") for view in ("status", "logs")]
            return "\n".join(leader.cli("job", *view).stdout[-3000:] for view in views)

        def run_unattended(outcome):
            run(three_commands)
            assert leader.job("train")["state"] not in ENDED, "the client must be gone before the weights exist"
            wait_for(lambda: leader.job("score")["state"] in ENDED, ROUND_SECONDS_MAX, report)
            assert leader.job("score")["state"] == outcome, report()

        walk.run(f"set -eu\n{training}{evaluation}", laptop)
        run_unattended("succeeded")
        run(result + more_facts)
        if has_caller:  # otherwise the model leaves its GPU to the sweep
            models = re.search(r"^models: tuned at (.*)", walk.output, re.M)[1]
            run(f"MODELS={models}\n{ASK}")
            assert leader.job("tuned")["ready"] == 1, "the old weights could answer the second evaluation"
        run_unattended("succeeded")
        run(result)
        # Random weights know no fact, and the first training has seen only half of them.
        assert re.findall(r"^score: (.*)", walk.output, re.M) == ["0.5", "1.0"], report()

        revision = leader.job("tuned")["revision"]
        run("echo broken > train.jsonl")
        run_unattended("failed")
        assert ("train failed" in leader.job("score")["reason"]["text"], leader.output("score")) == (True, []), report()
        assert leader.job("tuned")["revision"] == revision
        assert leader.job("tuned")["state"] not in ENDED  # the sweep may have its GPU again
        assert leader.job(sweep)["state"] == "running"


def test_the_hints_after_a_failure_in_each_round_lead_to_the_score_of_the_new_weights(leader, tmp_path):
    training, evaluation, three_commands, result, _, reruns = (
        block.code.replace("gpulayer serve", f"gpulayer serve {ENGINE}")
        for block in blocks_of(DOCS / "guides/fine-tune.md")
    )
    alice = UserOf(leader, "alice")
    with Walk(tmp_path) as walk:
        laptop = environment_of(Daemon(tmp_path / "laptop"), walk.home)
        laptop |= {"GPULAYER_URL": alice.url, "GPULAYER_TOKEN": alice.token, "BASE": BASE}

        def run(script):
            walk.run(f"set -eu\n{script}", laptop, cwd=walk.home / "tune")

        def state_of_score():
            wait_for(lambda: leader.job("score")["state"] in ENDED, ROUND_SECONDS_MAX, lambda: walk.output)
            return leader.job("score")["state"]

        walk.run(f"set -eu\n{training}{evaluation}", laptop)
        for fact_count in (2, 4):
            run(f"echo broken > train.jsonl\n{three_commands}")
            assert state_of_score() == "failed"
            printed = alice.cli("job", "status", "score").stdout
            train, score = re.findall(r"gpulayer job rerun [\w-]+", printed)[:2]
            assert "--bundle ." in printed
            # The evaluation alone must not score the weights of the first round.
            assert alice.cli(*score.split()[1:], "--detach").returncode != 0
            hinted = f"{train} --bundle . --detach\n{score} --detach"
            run(f"head -n {fact_count} facts.jsonl > train.jsonl\n{hinted if fact_count == 4 else reruns}")
            assert state_of_score() == "succeeded"
            run(result)
            (got,) = leader.job("score")["uses"][0]["got"]
            assert got["weight_sources"][0]["job"] == leader.job("train")["id"]
        assert re.findall(r"^score: (.*)", walk.output, re.M) == ["0.5", "1.0"]
