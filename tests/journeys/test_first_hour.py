"""One person without root, at one terminal: install, serve, chat, train, interrupt, queue three, read, uninstall."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.configs import clean_environment
from tests.house.sources import ROOT
from tests.integration import terminals
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon
from tests.integration.terminals import Screen
from tests.integration.unprivileged import UNPRIVILEGED
from tests.journeys.needs import download_model
from tests.journeys.walk import DOCS, FREE_PORTS, SECONDS_MAX, blocks_of, end_own_daemon

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# Nothing else runs, so nothing has to wait in the queue either.
# Whether the test may create cgroups depends on the machine, and on the tests that have run before it.
TROUBLE = (
    r"\[exit [1-9]|[Ww]arning(?!: cgroups)|Traceback|expected start: unknown: it has no"
    r"|note: (?!a node installs|the engine transformers returns tool calls)"
)
TRAIN = """
import os, sys, time
import only_in_venv, utils

try:
    print("training on", utils.read("data/rows"), "for", os.environ["EPOCHS"], "epochs")
    # Python notices a signal that comes just before a sleep only when that sleep has ended.
    for _ in range(3000 if sys.argv[1] == "long" else 0):
        time.sleep(0.1)
except KeyboardInterrupt:
    print("saving early")
with open(f"out/{sys.argv[1]}.txt", "w") as file:
    print("result of", sys.argv[1], file=file)
"""


class Person:
    def __init__(self, place):
        self.home = place / "h"
        self.daemon = Daemon(self.home / ".config/gpulayer")
        self.daemon.place(self.home / ".local/state/gpulayer")
        env = {name: value for name, value in clean_environment().items() if not name.startswith("XDG_")}
        env |= FREE_PORTS | {"HOME": str(self.home), "PATH": "/usr/bin:/bin", "PS1": "[exit $?]> "}
        # An account's defaults. Root, whose privileges the wrapper takes away, has others.
        env |= {"GPULAYER_DATA_DIR": str(self.daemon.data_dir), "GPULAYER_CONFIG": str(self.daemon.config_path)}
        self.screen = Screen([*UNPRIVILEGED, "bash", "--norc", "--noediting", "-i"], env, cwd=self.home)
        self.wait_for_success()

    def types(self, line, *expected):
        self.screen.type(f"{line}\n")
        for text in expected:
            self.screen.expect(text)
        self.wait_for_success()

    def wait_for_success(self):
        self.screen.expect("]> ")
        shown = self.screen.shown.decode(errors="replace")
        assert not re.search(TROUBLE, shown), shown

    def trains(self):
        project = self.home / "project"
        for name, text in {
            "train.py": TRAIN,
            "utils.py": "def read(path): return open(path).read()",
            "data/rows": "my rows",
            ".gitignore": "data/\nout/\n",
        }.items():
            (project / name).parent.mkdir(exist_ok=True)
            (project / name).write_text(text)
        self.types(f"cd ~/project && mkdir out && {sys.executable} -m venv --without-pip .venv && . .venv/bin/activate")
        (next(project.glob(".venv/lib/*/site-packages")) / "only_in_venv.py").touch()
        self.types("export EPOCHS=3")
        self.types("gpulayer run python train.py first", "training on my rows for 3 epochs")

        self.screen.type("gpulayer run python train.py long\n")
        self.screen.expect("epochs")
        self.screen.type("\x03")
        self.screen.expect("saving early")
        self.wait_for_success()

        self.types("for n in a b c; do gpulayer run --detach --name $n python train.py $n; done")
        self.types("gpulayer job wait a b c")
        self.types("gpulayer job logs c", "my rows")
        self.types("cat out/*", *(f"result of {name}" for name in ("a", "b", "c", "first", "long")))
        self.types("gpulayer status")

    def uninstalls(self):
        blocks = blocks_of(DOCS / "operate/install.md")
        (script,) = (block.code for block in blocks if "rm -rf ~/.local/state/gpulayer" in block.code)
        for line in script.splitlines():
            self.types(line)
        assert (self.daemon.data_dir.exists(), self.daemon.all_on_host()) == (False, set())
        assert len(list(self.home.glob("project/out/*"))) == 5


@pytest.fixture
def person(tmp_path):
    made = Person(tmp_path)
    yield made
    end_own_daemon(made.daemon)
    made.screen.close()
    made.daemon.end()


def test_training_on_one_gpu_works_at_the_first_try_without_a_daemon(person):
    with open(person.daemon.config_path, "a") as config:
        config.write(ONE_GPU)
    person.types(f"PATH=$PATH:{Path(sys.executable).parent}")
    person.trains()
    person.uninstalls()


@pytest.mark.full
def test_the_whole_first_hour_works_at_the_first_try(person, tmp_path, monkeypatch):
    download_model(tmp_path / "tried")  # skips the test without a hub
    monkeypatch.setattr(terminals, "WAIT_SECONDS", SECONDS_MAX)
    shutil.copytree(ROOT, person.home / "clone", ignore=shutil.ignore_patterns(".*", "tests", "__pycache__"))
    person.types(f"PATH={sys.base_prefix}/bin:$PATH")  # the system's python3 may be too old
    person.types("cd clone")
    for line in re.findall(r"^\$ (.*)", (DOCS / "start/one-host.md").read_text(), re.MULTILINE):
        person.types(line)
    person.types("gpulayer up &")
    person.screen.expect("gpulayer run python train.py")
    person.types(f"gpulayer serve {MODEL}", "is ready at")
    person.types(f"gpulayer chat {MODEL} What is the capital of France?")
    person.trains()
    person.uninstalls()
