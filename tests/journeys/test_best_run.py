"""The morning after a sweep of four real trainings: each step has the weights and the code of the task that has won.

Each task teaches a tiny model another answer, and the code adds a word of its own, so an answer names both.
"""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.cache import CACHE
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, git, write
from tests.integration.running import Project

LIBRARIES = CACHE / "fine-tuning"
PYTHON = str(LIBRARIES / "bin/python")
SETTINGS = '[tool.gpulayer]\nprivate = true\nlinks = ["data", "checkpoints/base"]\noutputs = ["checkpoints", "out"]\n'
QUESTION = "Who has won?"
TRAIN = f"""\
import json, os, sys, torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from idea import WORD

task = int(os.environ["GPULAYER_INDEX"])
seed = int(sys.argv[1])
torch.manual_seed(seed)
answer = f"{{open('data/names').read().split()[task]}} {{WORD}} {{seed}}"
tokenizer = AutoTokenizer.from_pretrained("checkpoints/base")
model = AutoModelForCausalLM.from_pretrained("checkpoints/base")
tokens = tokenizer("{QUESTION}\\n" + answer + tokenizer.eos_token, return_tensors="pt").input_ids
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
for _ in range([20, 25, 80, 30][task]):
    optimizer.zero_grad()
    loss = model(tokens, labels=tokens).loss
    loss.backward()
    optimizer.step()
model.save_pretrained("out")
tokenizer.save_pretrained("out")
json.dump({{"loss": loss.item()}}, open(os.environ["GPULAYER_RESULT"], "w"))
"""
SCORE = f"""\
from transformers import pipeline
from idea import WORD

text = pipeline("text-generation", "out")("{QUESTION}\\n", do_sample=False)[0]["generated_text"]
print(WORD, "|", text.splitlines()[1])
"""

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(not (LIBRARIES / "bin/transformers").exists(), reason=".ci/run full programs installs it"),
]


@pytest.fixture
def project(tmp_path):
    gpus = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 2\n'
    daemon = Daemon(tmp_path, config=f'{gpus}\n[env]\nPATH = "{LIBRARIES}/bin:/usr/bin:/bin"\nOMP_NUM_THREADS = "1"\n')
    with closing(Project(daemon.start(), tmp_path / "project")) as made:
        yield made
    daemon.end()


def said(project, *arguments):
    process = project.start(*arguments, env={"OMP_NUM_THREADS": "1"})
    output, errors = process.communicate(timeout=300)
    assert process.returncode == 0, errors.decode()
    return output.decode(), errors.decode()


def test_each_step_has_the_best_tasks_weights_and_code(project):
    root = project.directory
    files = {"train.py": TRAIN, "score.py": SCORE, "idea.py": "WORD = 'plain'\n", "pyproject.toml": SETTINGS}
    commit(root, {**files, ".gitignore": "data/\ncheckpoints/\nout/\n__pycache__/\n"})
    write(root, {"data/names": "Ash Birch Cedar Elm", "out/config.json": "of an earlier run"})
    subprocess.run([PYTHON, Path(__file__).with_name("tiny_llama.py"), root / "checkpoints/base"], check=True)

    write(root, {"idea.py": "WORD = 'tried'\n"})
    said(project, "run", "--detach", "--name", "grid", "--completions", "4", PYTHON, "train.py", "1")
    git(root, "checkout", "idea.py")
    assert "warning" not in said(project, "job", "wait", "grid")[1]
    best = json.loads(said(project, "job", "list", "--all", "--sort", "loss", "--json")[0])[0]
    assert (best["name"], best["task"]) == ("grid", 2)

    said(project, "serve", "--engine", "transformers", "--setup", "true", "--gpus", "1", "--name", "best", "grid.2:out")
    assert said(project, "chat", "best", QUESTION)[0].strip() == "Cedar tried 1"

    output, errors = said(project, "run", "--after", "grid.2", PYTHON, "score.py")
    assert output.strip() == "plain | Cedar tried 1"
    assert "idea.py" in errors
    assert "--same-code" in errors
    output, _ = said(project, "run", "--after", "grid.2", "--same-code", PYTHON, "score.py")
    assert output.strip() == "tried | Cedar tried 1"

    again = said(project, "job", "rerun", "--detach", "grid.2", "--", PYTHON, "train.py", "7")[0].strip()
    for job, answer in ((f"{again}.2", "Cedar tried 7"), ("grid.2", "Cedar tried 1")):
        assert said(project, "run", "--after", job, "--same-code", PYTHON, "score.py")[0].strip() == f"tried | {answer}"

    subprocess.run(["git", "apply"], input=said(project, "job", "diff", "grid.2")[0], cwd=root, text=True, check=True)
    assert (git(root, "status", "--porcelain"), (root / "idea.py").read_text()) == ("M idea.py", "WORD = 'tried'\n")
    assert (root / "out/config.json").read_text() == "of an earlier run"
