"""One small tree is sent by each way. It arrives as model/trees/ways.py declares, and what it lacks is named."""

import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from gpulayer.model.trees import ways

MAKE = """
import os, sys
os.makedirs("tree/environments")
os.chdir("tree")
for name, mode in (("plain", 0o640), ("tool", 0o750), ("environments/pyvenv.cfg", 0o640)):
    with open(name, "w") as file:
        file.write("x")
    os.chmod(name, mode)
    os.utime(name, (1e9, 1e9))
os.mkdir("empty_directories")
os.symlink("plain", "inner_links")
os.symlink(sys.argv[1], "outer_links")
os.mkfifo("special_files")
"""
LOOK = """
import json, os, sys
os.chdir(os.path.expandvars(sys.argv[1]))
def fate(name):
    if not os.path.lexists(name):
        return "left out"
    if os.path.islink(name):
        return "linked to the original" if os.readlink(name).endswith(f"/tree/{name}") else "kept"
    return "replaced by its target" if name.endswith("links") else "kept"
found = {name: fate(name) for name in sys.argv[2:]}
modes = tuple(os.stat(name).st_mode & 0o777 for name in ("plain", "tool"))
names = {(0o640, 0o750): "kept", (0o600, 0o700): "only the executable bit", (0o444, 0o444): "read-only"}
print(json.dumps(found | {"modes": names[modes], "times": "kept" if os.stat("plain").st_mtime == 1e9 else "new"}))
"""


class Sender:
    """Each public method returns the command that has printed what arrived, and what was said about it."""

    def __init__(self, node, home):
        self.node, self.home = node, home
        (home / "target").write_text("x")
        self.make = [sys.executable, "-c", MAKE, str(home / "target")]
        subprocess.run(self.make, cwd=home, check=True)

    def look(self, path):
        return [sys.executable, "-c", LOOK, path, *ways.KINDS]

    def bundle(self):
        refused = self.node.cli("submit", "--bundle", str(self.home / "tree"), "--", "true")
        assert "special_files is a device, socket or named pipe" in refused.stderr
        (self.home / "tree/special_files").unlink()
        return self.node.cli("submit", "--bundle", str(self.home / "tree"), "--", *self.look("."))

    def private_copy(self):
        (self.home / "project").mkdir()
        (self.home / "tree").rename(self.home / "project/tree")
        command = [sys.executable, "-m", "gpulayer", "run", "--private-copy", *self.look("tree")]
        env = os.environ | {"GPULAYER_DATA_DIR": str(self.node.data_dir)}
        return subprocess.run(command, cwd=self.home / "project", env=env, input="", capture_output=True, text=True)

    def checkpoint(self):
        look, make = shlex.join(self.look("tree")), shlex.join(self.make)
        script = f"if [ -e tree/plain ]; then {look}; else rm -rf tree; {make}; false; fi"
        self.node.cli("submit", "--name", "saver", "--checkpoint", "tree", "--", "sh", "-c", script)
        return self.node.cli("job", "rerun", "saver", "--resume")

    def input(self):
        self.node.cli("submit", "--name", "source", "--", *self.make)
        return self.node.cli("submit", "--after", "source:tree", "--", *self.look("$GPULAYER_INPUTS/source/tree"))

    def copy(self):
        self.node.cli("submit", "--name", "source", "--", *self.make)
        done = self.node.cli("job", "cp", "source:tree", str(self.home / "copy"))
        done.stdout = subprocess.check_output(self.look(str(self.home / "copy")), text=True)
        return done

    def weights(self):
        return self.node.cli("submit", "--weights", str(self.home / "tree"), "--", *self.look("$GPULAYER_WEIGHTS"))


SENDERS = {
    ways.BUNDLE: Sender.bundle,
    ways.PRIVATE_COPY: Sender.private_copy,
    ways.CHECKPOINT: Sender.checkpoint,
    ways.INPUT: Sender.input,
    ways.COPY: Sender.copy,
    ways.WEIGHTS: Sender.weights,
}


def named_in(text):
    found = re.search(r"left out (.*): an? [a-z ]+ leaves out", text)
    assert found, text
    return {os.path.basename(each.rstrip("/")) for each in found[1].split(", ")}


@pytest.mark.shared_daemon
@pytest.mark.parametrize("way", ways.WAYS, ids=lambda way: way.option)
def test_a_tree_arrives_as_declared_and_what_it_lacks_is_named(daemon, tmp_path, way):
    done = SENDERS[way](Sender(daemon, tmp_path))
    assert done.returncode == 0, done.stderr
    arrived = json.loads(done.stdout)
    declared = {name: getattr(way, name) for name in arrived}
    assert arrived == {name: "left out" if fate == "refused" else fate for name, fate in declared.items()}
    assert named_in(done.stderr) == {name for name, fate in declared.items() if fate == "left out"}


@pytest.mark.full
def test_weights_from_a_job_name_what_the_copy_has_left_out(daemon, tmp_path):
    daemon.cli("submit", "--name", "source", "--", *Sender(daemon, tmp_path).make)
    done = daemon.cli("submit", "--name", "reader", "--weights", "source:tree", "--", "true")
    said = done.stderr + daemon.cli("job", "status", "reader").stdout
    assert re.search("left out .*environments.*outer_links.*special_files", said), said
