"""Three stages, twice over in one project: each answer, score and diff is that of the job that is named."""

import shlex
from pathlib import Path

import pytest

from tests.fakes.hub import chat_model, safetensors
from tests.integration.run.repository import PYTHON, commit, ended, write
from tests.integration.run.stages import PRIVATE, done, ok, sources_of, start_of
from tests.integration.run.stages import daemon_of_module as daemon_of_module
from tests.serving.trainings import written

pytestmark = pytest.mark.shared_daemon

# The last byte of a file of weights says in which round it was trained.
STAGES = """\
import glob, json, os, shutil, sys
from settings import ROUND
stage, out, templates = sys.argv[1:]
if stage == "evaluate":
    paths = sorted(glob.glob(f"{out}/**/*.safetensors", recursive=True))
    rounds = {os.path.relpath(path, out): open(path, "rb").read()[-1] for path in paths}
    json.dump({"score": sum(rounds.values()), "read": " ".join(rounds)}, open(os.environ["GPULAYER_RESULT"], "w"))
else:
    shutil.copytree(f"{templates}/{stage}", out, dirs_exist_ok=True, copy_function=shutil.copy)
    with open(f"{out}/{'adapter_' * (stage == 'tune')}model.safetensors", "r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(bytes([ROUND]))
"""
ADAPTER = {
    "adapter_config.json": b'{"r": 8, "base_model_name_or_path": "out"}',
    "adapter_model.safetensors": safetensors(64),
}


def served_rounds(project, status):
    """Return the rounds of the base model and of the adapter that the engine has been started with."""
    project.daemon.wait_job(status["id"], lambda job: job["state"] == "running")
    arguments = start_of(project.daemon, status["name"])["arguments"]
    adapter = arguments[arguments.index("--lora-modules") + 1].partition("=")[2]
    paths = (Path(arguments[1], "model.safetensors"), Path(adapter, "adapter_model.safetensors"))
    return [path.read_bytes()[-1] for path in paths]


def test_each_round_has_its_own_answers_scores_and_diffs(project, tmp_path):
    written(tmp_path / "train", chat_model())
    written(tmp_path / "tune", ADAPTER)
    files = {"pyproject.toml": PRIVATE, ".gitignore": "out\n", "stages.py": STAGES, "settings.py": "ROUND = 0\n"}
    commit(project.directory, files)
    written(project.directory / "out/checkpoint-900", chat_model())

    def stage(name, *options):
        return done(project, "--name", name, *options, PYTHON, "stages.py", name, "out", str(tmp_path))

    for number in (1, 2):
        write(project.directory, {"settings.py": f"ROUND = {number}\n"})
        train = stage("train")
        tune = stage("tune", "--after", "train")
        evaluate = stage("evaluate", "--after", "tune")
        read = "adapter_model.safetensors model.safetensors"
        assert ended(project, evaluate)[0]["result"] == {"score": 2 * number, "read": read}
        assert f"-ROUND = {number - 1}\n+ROUND = {number}\n" in ok(project, "job", "diff", "tune")

        code, _, errors = project.cli("serve", "--name", f"refused-{number}", "tune:out")
        advice = shlex.split(errors.partition("gpulayer serve ")[2].partition(";")[0])
        assert (code != 0, advice) == (True, ["train:out", "--lora", "tune:out"]), errors
        sources, status = sources_of(project, "--name", f"round-{number}", "--public", *advice)
        assert sources == [(train, "out"), (tune, "out")]
        assert served_rounds(project, status) == [number, number]
        assert sources_of(project, "--name", f"passed-{number}", "evaluate:out")[0] == [(train, "out")]

        for name in (f"round-{number}", f"passed-{number}"):
            ok(project, "job", "cancel", name)
            project.daemon.wait_ended(name)
        commit(project.directory, {})
        ok(project, "job", "prune", "--free")
        assert list(project.directory.glob(".gpulayer/runs/*/out")) == []
