"""A real PyTorch project leaves the same files, output and exit code with `gpulayer run` as without it."""

import importlib.util
import shutil
import subprocess
import sys
import sysconfig

import pytest

from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon
from tests.journeys.walk import SECONDS_MAX, environment_of

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="torch is not installed"),
]

TRAIN = """
import os, sys
import torch
from tqdm import tqdm

torch.manual_seed(int(os.environ["SEED"]))
rows = torch.tensor([[float(line)] for line in open("data/rows")])
model = torch.nn.Linear(1, 1)
rank = os.environ.get("RANK")
if rank is not None:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(rows, batch_size=2, shuffle=True, num_workers=1, multiprocessing_context="fork")
for batch in tqdm(loader):
    optimizer.zero_grad()
    (model(batch) - 2 * batch).square().mean().backward()
    optimizer.step()
torch.save(model.state_dict(), f"out/model-{rank}.pt")
if rank is not None:
    torch.distributed.destroy_process_group()
if rank in (None, "0"):
    print(sys.prefix)
sys.exit(int(sys.argv[1]))
"""
FILES = {
    "train.py": TRAIN,
    "data/rows": "1\n2\n3\n4\n",
    "Makefile": "out/done:\n\tpython train.py 0\n\ttouch $@\n\tfalse\n",
    "pyproject.toml": '[project]\nname = "project"\nversion = "1"\n',
}
VENV = f"{sys.executable} -m venv --without-pip .venv"
ACTIVE = ". .venv/bin/activate"
CONDA = f"micromamba create -q -y -p $PWD/.venv -c conda-forge python={sysconfig.get_python_version()}"


@pytest.mark.parametrize(
    ("create", "activate", "command", "code"),
    [
        pytest.param(VENV, ACTIVE, "python train.py 3", 3, id="venv"),
        pytest.param(
            CONDA, 'eval "$(micromamba shell activate -s bash $PWD/.venv)"', "python train.py 0", 0, id="conda"
        ),
        pytest.param(f"uv sync -q --python {sys.executable}", "true", "uv run python train.py 0", 0, id="uv"),
        pytest.param(VENV, "true", "torchrun --standalone --nproc-per-node 2 train.py 0", 0, id="torchrun"),
        pytest.param(VENV, "true", "torchrun train.py 0", 0, id="plain torchrun"),
        pytest.param(VENV, ACTIVE, "make", 2, id="make"),
    ],
)
def test_the_project_gives_the_same_results_as_in_the_shell(tmp_path, create, activate, command, code):
    project = tmp_path / "project"
    for name, text in FILES.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    daemon = Daemon(tmp_path, config=TWO_GPUS)
    env = environment_of(daemon, tmp_path / "home") | {"SEED": "7"}
    for program in (create.split()[0], command.split()[0]):
        if shutil.which(program, path=env["PATH"]) is None:
            pytest.skip(f"{program} is not installed")
    subprocess.run(["bash", "-ec", create], cwd=project, env=env, check=True, timeout=SECONDS_MAX)
    # Each environment has its own interpreter, and borrows the one installation of PyTorch.
    (next(project.glob(".venv/lib/python*/site-packages")) / "torch.pth").write_text(sysconfig.get_path("purelib"))

    def results(prefix):
        script = f"rm -rf out; mkdir out; umask 002; {activate}; {prefix} {command}"
        done = subprocess.run(["bash", "-c", script], cwd=project, env=env, capture_output=True, timeout=SECONDS_MAX)
        files = {path.name: (path.read_bytes(), path.stat().st_mode) for path in project.glob("out/*")}
        assert (done.returncode, bool(files)) == (code, True), done.stderr.decode()
        return files, done.stdout

    try:
        daemon.start()
        assert results("gpulayer run") == results("")
    finally:
        daemon.end()
