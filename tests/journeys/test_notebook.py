"""Keep a real JupyterLab on three hosts through a round of kernel updates, a network cut, an update and a move."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hosts.lab import lab_of
from tests.integration.daemon import wait_for
from tests.journeys.walk import DOCS, SECONDS_MAX, blocks_of, environment_of

pytestmark = [
    pytest.mark.full,
    pytest.mark.production_timing,
    pytest.mark.skipif(shutil.which("jupyter-lab") is None, reason=".ci/run full programs installs JupyterLab"),
]

TOKEN = "a-token-of-this-test"
GPU = '\n[[accelerators]]\nkind = "cuda"\nmodel = "Fake"\nmemory = "24GiB"\n'


def block_with(page, text):
    return next(block.code for block in blocks_of(DOCS / page) if text in block.code)


def notebook_with(source):
    cell = {"id": "a", "cell_type": "code", "source": source, "metadata": {}, "outputs": [], "execution_count": None}
    return {"cells": [cell], "metadata": {}, "nbformat": 4, "nbformat_minor": 5}


class User:
    """A person with a shell in a project's directory, who saves notebooks as the browser does."""

    def __init__(self, lab, project):
        self.lab = lab
        self.project = project
        self.desk = lab[1]
        """The host on which she types."""
        self.saved = {}
        """The source that each notebook must have."""

    def run(self, script):
        env = environment_of(self.desk, self.desk.home, self.desk.name)
        command = self.desk.host.inside("bash", "-ec", script)
        done = subprocess.run(
            command, env=env, cwd=self.project, input="", capture_output=True, text=True, timeout=SECONDS_MAX
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr

    def avoid(self, node):
        self.desk = next(each for each in self.lab.nodes if each is not node)

    def host_of_notebook(self):
        self.desk.wait_ready("notebook")
        name = self.desk.replica("notebook")["node"]
        return next(each for each in self.lab.nodes if each.name == name)

    def contents(self, path, *curl_options):
        (endpoint,) = self.desk.wait_ready("notebook")
        curl = ("curl", "-qsS", "--fail-with-body", "--noproxy", "*", "-H", f"Authorization: token {TOKEN}")
        return json.loads(self.desk.host.run(*curl, *curl_options, f"http://{endpoint}/api/contents/{path}"))

    def save(self, name, source):
        body = {"type": "notebook", "format": "json", "content": notebook_with(source)}
        self.contents(name, "-X", "PUT", "--data", json.dumps(body))
        self.saved[name] = source

    def go_on_after(self, step):
        """Open every notebook, and save another."""
        names = [each["name"] for each in self.contents("")["content"] if each["type"] == "notebook"]
        found = {name: self.contents(name)["content"]["cells"][0]["source"] for name in names}
        assert found == self.saved, f"after {step}"
        self.save(f"{step}.ipynb", f"print({step!r})")


@pytest.fixture
def user(tmp_path):
    with lab_of(tmp_path, 3, is_hurried=False) as lab:
        for node in lab.nodes:
            node.config_path.write_text(node.config_path.read_text() + GPU)
            # `jupyter` finds `jupyter-lab` beside itself, so the one of the tests' own environment must not come first.
            path = f"{node.home}:{Path(shutil.which('jupyter-lab')).parent}:{Path(sys.executable).parent}"
            node.env |= {"HOME": str(node.home), "PATH": f"{path}:{os.environ['PATH']}"}
        project = tmp_path / "project"
        project.mkdir()
        yield User(lab.start(), project)


def test_every_notebook_is_there_after_each_step(user):
    lab = user.lab
    (user.project / "shipped.ipynb").write_text(json.dumps(notebook_with("first version")))
    (user.project / "helpers.py").write_text("VERSION = 1\n")
    recipe = block_with("reference/recipes.md", "jupyter lab")
    assert "--stateful" in recipe
    recipe = recipe.replace("jupyter lab", "jupyter lab --allow-root").replace("lab-alice", "notebook")
    assert "in clear" not in user.run(f"echo {TOKEN} | {recipe}")
    user.save("shipped.ipynb", "edited in the browser")
    user.go_on_after("start")
    home = user.host_of_notebook()

    drain, uncordon = block_with("operate/maintenance.md", "node uncordon n2").strip().splitlines()
    for node in lab.nodes:
        user.avoid(node)
        said = user.run(drain.replace("n2", node.name))
        assert ("notebook" in said) or node is not home, said
        node.shut_down()
        node.boot()
        lab.wait_for_one_view()
        user.run(uncordon.replace("n2", node.name))
        lab.wait_for(lab.has_all_logs)
        user.go_on_after(f"kernel-of-{node.name}")

    user.avoid(home)
    lab.lan.cut([home.host], [each.host for each in lab.nodes if each is not home])
    # By then, any other service has started elsewhere.
    lab.wait_for(lambda: "lost" in user.desk.nodes()[home.name]["marks"], seconds=120)
    wait_for(lambda: "job move notebook.0 --empty" in str(user.desk.status()["problems"]), what=user.desk.status)
    lab.mend()
    user.go_on_after("cut")
    assert user.host_of_notebook() is home

    (user.project / "shipped.ipynb").write_text(json.dumps(notebook_with("second version")))
    (user.project / "helpers.py").write_text("VERSION = 2\n")
    user.run("gpulayer job update notebook --bundle .")
    user.go_on_after("update")
    assert user.contents("helpers.py")["content"] == "VERSION = 2\n"

    target = user.desk
    user.run(f"gpulayer job move notebook.0 {target.name}")
    user.go_on_after("move")
    assert user.host_of_notebook() is target
