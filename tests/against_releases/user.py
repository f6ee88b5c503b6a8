"""Take the steps of sequences.py with the release on the path, and record as *facts* what has gone right.

A fact is a sentence, such as `4: the copy has the right bytes`. The absence of a fact is no error here, because only
comparison.py knows whether an earlier release has done better. Each file that a person would miss begins with a label
of its own, by which it is found on the disk at the end.
"""

import json
import os
import re
import shutil
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.against_releases.host import MIB, ROOM_MIB, Host, become_init, preload, wait_until
from tests.against_releases.sequences import VENV_MIB

ENDED = ("succeeded", "failed", "cancelled", "lost")
VENV = f"""python -m venv --without-pip .venv && packages=$(echo .venv/lib/*/site-packages) &&
echo 'MODEL = "model"' > $packages/big_library.py && head -c {VENV_MIB * MIB} /dev/zero > $packages/kernels.bin"""
# For how long a disk is watched after it has changed, because a node deletes in the background.
SETTLE_SECONDS = 2.5
# A node may rightly find nothing to delete. Fewer deletions are no loss, so this wait is always short.
ROOM_SECONDS_MAX = 15
# Below the ports that replicas get. The host has a network of its own.
FIRST_PORT = 9000
NEW_DIRECTORY_ADVICE = re.compile(r"`gpulayer (job stop \S+)` tries a new one")


def content(label, mib=0):
    return f"<<{label}>>".encode() + bytes(mib * MIB)


def writing(path, label, mib=0):
    return f"{{ printf '<<{label}>>'; head -c {mib * MIB} /dev/zero; }} > {path}"


def has_content(path, expected):
    return path.is_file() and path.read_bytes() == expected


@dataclass
class Training:
    model: bytes
    directory: Path


class User:
    def __init__(self, host):
        self.host = host
        self.facts = set()
        self.transcript = []
        self.trainings = {}
        self.services = {}
        """By name, the version of the code and the setting of each revision that has changed either."""
        self.cancelled = {}
        """By name, the job's id and its last entry in `services`."""
        self.ports = {}
        """By name, the `--expose-port` of a service."""
        self.queued = None
        self.number = 0
        self.patience = 0

    def take(self, steps, patiences):
        for self.number, ((action, arguments), self.patience) in enumerate(zip(steps, patiences, strict=False), 1):
            self.transcript.append(f"=== {self.number}: {action} {arguments}")
            getattr(self, action)(**arguments)
        self.number += 1
        self.patience = patiences[-1]
        self.transcript.append(f"=== {self.number}: the end")
        for name, training in self.trainings.items():
            self.note(f"{name} can be fetched", self.fetches(name, training.model))
        self.facts |= {f"the file {label} survives" for label in self.labels_on_disk()}

    # Tools

    def note(self, fact, holds):
        self.transcript.append(f"{'yes' if holds else 'NO'}: {fact}")
        if holds:
            self.facts.add(f"{self.number}: {fact}")
        return holds

    def gpulayer(self, *arguments, cwd=None):
        code, output = self.host.gpulayer(*arguments, cwd=cwd, seconds=2 * self.patience)
        self.transcript.append(f"$ gpulayer {' '.join(map(str, arguments))}\n{output[-1500:]}[exit code {code}]")
        return code == 0

    def command(self, *arguments, cwd=None):
        name = " ".join(arguments[:2]) if arguments[0] in ("job", "node") else arguments[0]
        return self.note(f"`{name}` succeeds", self.gpulayer(*arguments, cwd=cwd))

    def status(self, name):
        return self.host.get(f"/v1/jobs/{name}") or {"state": "lost", "replicas": []}

    def final_state(self, name):
        wait_until(lambda: self.status(name)["state"] in ENDED, self.patience)
        return self.status(name)["state"]

    def new_directory(self, name):
        (path := self.host.home / f"{name}-{self.number}").mkdir(exist_ok=True)
        return path

    def fetches(self, name, model):
        path = self.host.home / "fetched"
        is_right = self.gpulayer("job", "cp", f"{name}:out/model.pt", path) and has_content(path, model)
        path.unlink(missing_ok=True)  # a copy would hide the loss of the original
        return is_right

    def labels_on_disk(self):
        for top in (self.host.disk, self.host.home):
            for directory, _, names in os.walk(top):
                for path in (Path(directory, name) for name in names):
                    if path.is_file() and not path.is_symlink():
                        with suppress(OSError), open(path, "rb") as file:
                            yield from map(bytes.decode, re.findall(rb"\A<<([\w-]+)>>", file.read(100)))

    # Services

    def code(self, version):
        directory = self.new_directory("code")
        shutil.copy(Path(__file__).with_name("server.py"), directory)
        (directory / "version").write_text(version)
        if version == "first" or self.number % 2:  # later versions drop the file, and bring it back
            (directory / "settings").write_text("default")
        return directory

    def serve(self, name, setup, writes, has_lock, is_stateful):
        places = {"download": "model.bin", "shm": f"/dev/shm/{name}", "tmp": f"{self.host.tmp}/{name}"}
        path = places.get(setup, "")
        variables = {"SETUP": setup, "MODEL_PATH": path, "SETTING": "first"}
        variables |= {"WRITES": "1" * writes, "HAS_LOCK": "1" * has_lock}
        options = [word for key, value in variables.items() for word in ("--env", f"{key}={value}")]
        options += ["--setup", VENV if setup == "venv" else f"printf model > {path}"] if setup else []
        options += ["--stateful"] if is_stateful else []
        options += ["--gpus", "1" if name == "web" else "0", "--bundle", self.code("first")]
        python = ".venv/bin/python" if setup == "venv" else "python"
        self.services[name] = [["first", "first"]]
        self.ports.pop(name, None)
        self.command("submit", "--service", "--detach", "--name", name, *options, "--", python, "server.py")
        self.visit(name)

    def update(self, name, what):
        version, setting = self.services[name][-1]
        options = ["--renew"]
        if what == "code":
            version = f"version-{self.number}"
            options = ["--bundle", self.code(version)]
        elif what == "variable":
            setting = f"setting-{self.number}"
            options = ["--env", f"SETTING={setting}"]
        if what != "nothing":
            self.services[name].append([version, setting])
        arguments = ("job", "update", name, "--min-healthy", "0s", *options)
        old_pids = [replica["pid"] for replica in self.status(name)["replicas"]]
        has_succeeded = self.gpulayer(*arguments)
        if "--movable if they do not matter" in self.transcript[-1]:  # it then gets a new directory, as before 0.10.0
            has_succeeded = self.gpulayer(*arguments, "--movable")
            self.gpulayer("job", "update", name, "--unset", "movable")
        self.note("`job update` succeeds", has_succeeded)
        self.visit(name, old_pids)

    def fail_update(self, name, what):
        options = ["--env", "SETTING=broken"]
        if what == "code":
            options = ["--bundle", self.code("broken")]
        elif what == "setup":
            options = ["--setup", "exit 1"]
        elif what == "port":
            options += ["--expose-port", FIRST_PORT + self.number]
        has_succeeded = self.gpulayer("job", "update", name, "--min-healthy", "0s", *options)
        self.note("`job update` reports the failure", not has_succeeded)
        wait_until(lambda: self.status(name)["state"] == "running", self.patience)
        self.visit(name)

    def expose(self, name):
        self.ports[name] = FIRST_PORT + self.number
        self.command("job", "update", name, "--expose-port", self.ports[name])
        self.visit(name)

    def roll_back(self, name):
        revisions = self.services[name]
        revisions.append(revisions[-2])
        old_pids = [replica["pid"] for replica in self.status(name)["replicas"]]
        arguments = ("job", "rollback", name, "--min-healthy", "0s")
        has_succeeded = self.gpulayer(*arguments)
        if "has already been rolled back" in self.transcript[-1]:  # it returned to the newer revision before 0.10.0
            has_succeeded = self.gpulayer(*arguments, "--to", self.status(name)["revision"] - 1)
        elif "(changed: movable)" in self.transcript[-1]:  # the last update took two revisions, and this was a third
            has_succeeded = self.gpulayer(*arguments, "--to", self.status(name)["revision"] - 3)
        self.note("`job rollback` succeeds", has_succeeded)
        self.visit(name, old_pids)

    def restart(self, name):
        self.replace(name, "job", "restart", name)

    def stop(self, name, has_crashed):
        for replica in self.status(name)["replicas"] if has_crashed else ():
            with suppress(ProcessLookupError, TypeError):  # it may not be running
                os.kill(replica["pid"], signal.SIGKILL)
        self.replace(name, "job", "stop", f"{name}.0", "--detach")

    def replace(self, name, *arguments):
        old_pids = [replica["pid"] for replica in self.status(name)["replicas"]]
        self.command(*arguments)
        self.visit(name, old_pids)

    def cancel(self, name):
        self.cancelled[name] = self.status(name).get("id", name), self.services.pop(name)[-1]
        self.command("job", "cancel", name, "--wait", f"{self.patience}s")

    def bring_back(self, name, how):
        """Run a cancelled stateful service again. In a release that cannot resume it, its user loads the files."""
        job_id, revision = self.cancelled.pop(name)
        self.services[name] = [revision]
        if how == "resume" and self.gpulayer("job", "rerun", name, "--resume", "--detach"):
            self.visit(name)
            return
        self.gpulayer("job", "rerun", name, "--detach")
        if how != "empty":
            wait_until(lambda: self.status(name).get("ready"), self.patience)
            self.gpulayer("job", "files", name, "--load", job_id)
        self.visit(name)

    def visit(self, name, old_pids=()):
        """Use the service, which leaves a note in its directory. A person renews one that does not answer."""
        answer = self.answer(name, old_pids)
        advice = self.advice(name) if answer["loaded"] is None else None
        if advice:
            self.gpulayer("job", "status", name)
            self.gpulayer(*advice.split(), "--detach")
            wait_until(lambda: not self.advice(name), self.patience)
            answer = self.answer(name, old_pids)
        elif answer["loaded"]:
            self.note(f"{name} needs no help", True)
        if self.note(f"{name} serves what was asked for", answer["loaded"] == ["model", *self.services[name][-1]]):
            for label in answer["notes"]:
                self.note(f"{name} still has {label}", True)
            if name in self.ports:
                self.visit_port(name)
            return
        self.gpulayer("job", "status", name)
        self.gpulayer("job", "update", name, "--min-healthy", "0s", "--renew")
        self.answer(name, old_pids)

    def advice(self, name):
        """Return the command that the status recommends for a service that cannot start in its directory."""
        found = NEW_DIRECTORY_ADVICE.search(json.dumps(self.status(name)))
        return found and found[1]

    def visit_port(self, name):
        def answers():
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.ports[name]), 10) as link:
                link.sendall(f"note-{name}-{self.number}".encode())
                return link.recv(1)
            return False

        if not self.note(f"{name} answers at its port", wait_until(answers, self.patience)):
            del self.ports[name]  # each later visit would wait in vain

    def answer(self, name, old_pids):
        answers = []

        def ask():
            for replica in self.status(name)["replicas"]:
                if replica["state"] == "ready" and replica["pid"] not in old_pids:
                    address, port = replica["endpoint"].rsplit(":", 1)
                    with suppress(OSError, ValueError), socket.create_connection((address, port), 10) as link:
                        link.sendall(f"note-{name}-{self.number}".encode())
                        answers.append(json.load(link.makefile()))
            return answers

        def waits_for_help():
            # The advice also shows for a moment before a replica changes its directory by itself.
            return self.advice(name) and not wait_until(lambda: not self.advice(name), SETTLE_SECONDS)

        wait_until(lambda: ask() or waits_for_help(), self.patience)
        return answers[0] if answers else {"loaded": None}

    # Trainings

    def start(self, name, how, script, *options, directory, gpus=1):
        script = f"set -e; mkdir -p out; echo true > out/predict.sh; chmod +x out/predict.sh; {script}"
        options = "--detach", "--name", name, "--gpus", str(gpus), *options
        if how == "run":
            return self.command("run", *options, "sh", "-c", script, cwd=directory)
        workdir = ["--workdir", directory] if how == "workdir" else []
        return self.command("submit", *options, *workdir, "--", "sh", "-c", script)

    def train(self, name, how, mib, has_venv, fails):
        label = f"model-{self.number}"
        training = self.trainings[name] = Training(content(label, mib), self.new_directory("project"))
        script = f"{VENV if has_venv else ':'}; {writing('out/model.pt', label, mib)}; exit {int(fails)}"
        self.start(name, how, script, directory=training.directory)
        self.note(f"{name} ends as its command does", self.final_state(name) == ("failed" if fails else "succeeded"))

    def begin(self, how, option):
        """Start a training that lasts until `finish`. With a checkpoint, only its first attempt knows the model."""
        label = f"model-{self.number}"
        started, go = self.host.home / "started", self.host.home / "go"
        started.unlink(missing_ok=True)
        go.unlink(missing_ok=True)
        options = {"": [], "retries": ["--retries", "3"], "checkpoint": ["--checkpoint", "saved"]}[option]
        if how == "run" and not options:  # as the release notes of 0.10.0 advise, so that a drain starts it again
            options = ["--preemptible"]
        save = writing("saved/model.pt", label, 1)
        save = f"test $GPULAYER_ATTEMPT != 1 || {save}" if option == "checkpoint" else save
        # Whether a later attempt gets as far as writing depends on the timing of the next event.
        log = f"test $GPULAYER_ATTEMPT != 1 || {writing('out/first.log', f'log-{self.number}')}"
        wait = f"touch {started}; until test -e {go}; do sleep 0.3; done"
        script = f"mkdir -p saved; {save}; {log}; {wait}; cp saved/model.pt out/model.pt"
        training = self.trainings["long"] = Training(content(label, 1), self.new_directory("project"))
        self.start("long", how, script, *options, directory=training.directory)
        self.note("long starts", wait_until(started.exists, self.patience))

    def finish(self):
        (self.host.home / "go").touch()
        self.note("long succeeds", self.final_state("long") == "succeeded")
        if self.queued is not None:
            self.judge_follower(*self.queued)
            self.queued = None

    def evaluate(self, name, how):
        directory = self.trainings[name].directory
        label = f"score-{self.number}"
        if how == "editor":
            (directory / "out").mkdir(exist_ok=True)
            (directory / f"out/{label}.json").write_bytes(content(label))
            return
        self.command("run", "sh", "-c", writing(f"out/{label}.json", label), cwd=directory)

    def follow(self, name, path, waits):
        """Start a job with `--after`, which describes its input. It may wait for `long`, in the queue or running."""
        follower = f"follower-{self.number}"
        inputs = f"$GPULAYER_INPUTS/{name}/out"
        # It changes the label, because a copy would hide the loss of the original.
        script = f"tr -d '\\000' < {inputs}/model.pt | tr '<>' '[]' > out/model.pt"
        script += f"; wc -c < {inputs}/model.pt >> out/model.pt"
        model = self.trainings[name].model
        expected = model.rstrip(b"\0").replace(b"<", b"[").replace(b">", b"]") + b"%d\n" % len(model)
        if path == "out":
            script = f"{inputs}/predict.sh; {script}"
        options = ["--after", f"{name}:{path}"]
        if waits == "in the queue":
            options += ["--after-any", "long"]
        elif waits == "running":
            options += ["--retries", "3"]
            script = f"until test -e {self.host.home}/go; do sleep 0.3; done; {script}"
        self.start(follower, "submit", script, *options, directory=None, gpus=0)
        if not waits:
            self.judge_follower(follower, expected)
            return
        self.queued = follower, expected
        if waits == "running":
            wait_until(lambda: self.status(follower)["state"] in ("running", *ENDED), self.patience)

    def judge_follower(self, name, expected):
        has_succeeded = self.final_state(name) == "succeeded"
        if not self.note(f"{name} gets the right input", has_succeeded and self.fetches(name, expected)):
            self.gpulayer("job", "status", name)

    def copy(self, name, path, onto):
        directory = self.new_directory("copies")
        (directory / "v1").mkdir()
        (directory / "v1/older.pt").write_bytes(content(f"older-{self.number}"))
        destination = directory / "latest"
        if onto == "file":
            destination.write_text("outdated")
            os.utime(destination, (1e9, 1e9))
        elif onto == "directory":
            destination.mkdir()
        elif onto.startswith("link"):
            destination.symlink_to("v1/older.pt" if onto == "link to a file" else "v1")
        copied = destination / Path(path).name if onto.endswith("directory") else destination
        model = copied / "model.pt" if path == "out" else copied
        has_succeeded = self.gpulayer("job", "cp", f"{name}:{path}", destination)
        self.note("the copy has the right bytes", has_succeeded and has_content(model, self.trainings[name].model))
        if path == "out":
            self.note("the copy's program can be run", os.access(copied / "predict.sh", os.X_OK))
        # A copy would hide the loss of the original.
        shutil.rmtree(copied) if copied.is_dir() else copied.resolve().unlink(missing_ok=True)

    def keep(self, name):
        self.command("job", "keep", name)

    def prune(self, name, frees):
        self.command("job", "prune", *([name] if name else []), *(["--free"] if frees else []))
        time.sleep(SETTLE_SECONDS if frees else 0)

    # Events

    def visit_all(self):
        for name in self.services:
            self.visit(name)

    def restart_daemon(self):
        self.host.stop_daemon()
        self.host.start_daemon()
        self.visit_all()

    def reboot(self):
        self.host.shut_down()
        self.host.boot()
        self.visit_all()

    def cut_power(self):
        self.host.cut_power()
        self.host.boot()
        self.visit_all()

    def maintain(self, reboots):
        self.command("node", "drain", "gpu1", "--deadline", "0s", "--wait")
        if reboots:
            self.host.shut_down()
            self.host.boot()
        self.command("node", "uncordon", "gpu1")
        self.visit_all()

    def fill_disk(self, lacking_mib):
        """Let another program take so much that the node must delete something, and give the space back later."""
        time.sleep(SETTLE_SECONDS)
        foreign = self.host.disk / "foreign"
        # The half keeps the amount away from the sizes of the files, where a longer log could decide what goes.
        size = int((self.host.free_mib - ROOM_MIB + lacking_mib + 0.5) * MIB)
        with open(foreign, "wb") as file:
            os.posix_fallocate(file.fileno(), 0, size)
        wait_until(lambda: self.host.free_mib >= ROOM_MIB, min(self.patience, ROOM_SECONDS_MAX))
        time.sleep(SETTLE_SECONDS)
        self.transcript.append(f"{self.host.free_mib:.1f} MiB are free, and left are {sorted(self.labels_on_disk())}")
        foreign.unlink()
        self.visit_all()


def main():
    """Read a JSON line with the steps of each sequence, and write one with its facts."""
    become_init()
    preload()
    host = Host(Path(sys.argv[1]))
    for line in sys.stdin:
        asked = json.loads(line)
        host.install()
        user = User(host)
        user.take(asked["steps"], asked["patiences"])
        print(json.dumps({"facts": sorted(user.facts), "transcript": user.transcript}), flush=True)


if __name__ == "__main__":
    main()
