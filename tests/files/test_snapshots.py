"""What a snapshot has, and what a program in it imports."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.client.run.pruned_runs import clean_up
from gpulayer.client.run.run_code import in_snapshot
from gpulayer.files.jobs.code_check import check_code
from gpulayer.files.snapshots import outputs
from gpulayer.files.snapshots.making import make_snapshot, record_job, repeat_snapshot
from gpulayer.files.snapshots.manifest import edited_files, read_manifest
from gpulayer.files.snapshots.plan import Plan
from gpulayer.files.transfers.bundle_scan import scan
from gpulayer.model.jobs.run.code import Snapshot
from gpulayer.runtime.process.start.code import with_snapshot_variables
from tests.integration.run.repository import commit, git, write


def snapshot_of(directory, *argv, checkpoint=None):
    spec = gl.batch(argv or ["true"], name="train", workdir=str(directory)).spec
    prepared = in_snapshot(spec, os.environ, checkpoint)
    return Path(prepared.record.code.snapshot.directory), prepared


def test_without_declared_links_only_environments_are_shared(tmp_path, tmp_path_factory):
    library = tmp_path_factory.mktemp("library")
    commit(library, {"lib.py": ""})
    commit(tmp_path, {"a.py": "", ".gitignore": "data/\nout\nckpt\n__pycache__\n"})
    commit(tmp_path, {"pyproject.toml": "[tool.gpulayer]\noutputs = []\n"})
    git(tmp_path, "submodule", "add", str(library), "lib")
    write(tmp_path, dict.fromkeys(("out/a.pt", "ckpt/1.pt", "__pycache__/a.pyc", "data/x", "env/pyvenv.cfg"), ""))
    (tmp_path / "alias.py").symlink_to(tmp_path / "a.py")
    snapshot_of(tmp_path)
    snapshot, _ = snapshot_of(tmp_path, checkpoint="ckpt")

    found = [path for path in snapshot.rglob("*") if not path.relative_to(snapshot).parts[0].startswith(".")]
    links = {path.name: os.readlink(path) for path in found if path.is_symlink()}
    assert links == {"alias.py": "a.py", "env": f"{tmp_path}/env"}
    copies = sorted(str(path.relative_to(snapshot)) for path in found if path.is_file() and not path.is_symlink())
    assert copies == ["a.py", "data/x", "lib/lib.py", "out/a.pt", "pyproject.toml"]
    assert not (snapshot / ".gpulayer/runs").exists()
    assert [each.path for each in scan(str(tmp_path)) if each.path.startswith(".gpulayer/runs/")] == []
    assert git(snapshot, "diff", "--name-only") == ""
    write(snapshot, {"a.py": "edited", "result": ""})
    assert edited_files(str(snapshot)) == ["a.py"]


def test_a_command_leads_to_the_copied_code_and_keeps_its_other_paths(tmp_path):
    root = tmp_path / "my project"
    commit_files = {"sub/a.py": "", "conf/x.yaml": "", "results/config.yaml": ""}
    root.mkdir()
    commit(root, commit_files)
    (tmp_path / "alias").symlink_to(root)
    alias = f"{tmp_path}/alias"
    kept = ("python", "../conf", "http://h/x", "s/a/b/", "cd x && cat ../../conf/x.yaml")
    paths = (f"{root}/sub/a.py", f"--conf={alias}/conf", "../../data", "../../my project/sub/a.py")
    snapshot, prepared = snapshot_of(root / "sub", *kept, *paths)
    moved = (f"{snapshot}/sub/a.py", f"--conf={snapshot}/conf", f"{tmp_path}/data", f"{snapshot}/sub/a.py")
    assert (prepared.spec.argv, prepared.spec.workdir) == ((*kept, *moved), f"{snapshot}/sub")


def test_a_directory_that_its_repository_ignores_is_a_project_of_its_own(tmp_path):
    commit(tmp_path, {".gitignore": "/work\n", "work/a.py": ""})
    snapshot, prepared = snapshot_of(tmp_path / "work")
    assert (snapshot.parents[2], prepared.record.code.commit) == (tmp_path / "work", None)
    assert not (snapshot / "a.py").is_symlink()


def test_outputs_are_handed_on_once_and_never_through_a_link(tmp_path, monkeypatch):
    commit(tmp_path, {"a.py": "", "best.yaml": "", ".gitignore": "scores\n"})
    first, _ = snapshot_of(tmp_path)
    write(tmp_path, {"scores/r": "of the project", "a.py": "newer"})
    second, _ = snapshot_of(tmp_path)
    write(first, {"scores/r": "of the first", "out/large": "x" * 1000, "a.py": "edited", "best.yaml": "tuned"})
    monkeypatch.setattr(outputs, "COPIED_BYTES_MAX", 1000)
    (first / "out/last").symlink_to(first / "scores/r")
    wanted = Snapshot(directory=str(second), after=(str(first),))
    assert outputs.take_outputs(str(tmp_path), wanted) == (["out/large"], ["a.py"], [], [], "")
    assert [(each / "scores/r").read_text() for each in (tmp_path, second)] == ["of the project", "of the first"]
    assert (edited_files(str(second)), (second / "best.yaml").read_text()) == ([], "tuned")
    write(second, {"out/last": "of the second"})
    outputs.take_outputs(str(tmp_path), wanted)
    assert [(each / "scores/r").read_text() for each in (first, second)] == ["of the first", "of the second"]


def test_a_repeated_snapshot_has_the_original_of_a_file_that_its_job_has_overwritten(tmp_path):
    commit(tmp_path, {"count": "0", "both": "0"})
    first, _ = snapshot_of(tmp_path)
    write(first, {"count": "11", "both": "11"})
    write(tmp_path, {"both": "222"})
    second = repeat_snapshot(str(tmp_path), "train", str(first), read_manifest(str(first)), None)
    assert (Path(second, "count").read_text(), edited_files(second)) == ("0", ["both"])


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("cd ROOT && python a.py", "names the project's own directory"),
        ("python 'ROOT/src/pkg.py'", "names the project's own directory"),
        ("export PYTHONPATH=lib", "replaces PYTHONPATH"),
        ("export PYTHONPATH=lib:${PYTHONPATH}", None),
        ("# cd ROOT\npython a.py --data ROOT/data ROOT-2", None),
    ],
)
def test_a_script_that_leads_back_to_the_project_is_warned_of_once_the_project_has_changed(tmp_path, line, cause):
    commit(tmp_path, {"src/pkg.py": "", "go.sh": line.replace("ROOT", str(tmp_path)), ".gitignore": ".venv\n"})
    installed = json.dumps({"url": tmp_path.as_uri(), "dir_info": {"editable": True}})
    write(tmp_path, {".venv/lib/python3/site-packages/pkg-1.dist-info/direct_url.json": installed})
    _, prepared = snapshot_of(tmp_path, "sh", "go.sh")
    assert any(f"warning: go.sh {cause or ''}" in note for note in prepared.notes) == bool(cause)
    assert check_code(prepared.record, "sh", os.environ).problem is None
    write(tmp_path, {"src/pkg.py": "edited"})
    problem = check_code(prepared.record, "sh", os.environ).problem
    assert problem.endswith("have changed: src/pkg.py") if cause else problem is None


def test_a_pruned_job_cannot_name_the_snapshot_of_another(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    snapshot = str(snapshot_of(tmp_path)[0])
    record_job(snapshot, "j-mine")
    removals = clean_up([{"id": "j-other", "snapshot": snapshot}], free=True, dry_run=False)
    assert removals[snapshot].obstacle == "it was made for another job"
    assert os.path.isdir(snapshot)
    assert clean_up([{"id": "j-mine", "snapshot": snapshot}], free=True, dry_run=False)[snapshot].obstacle is None
    assert not os.path.exists(snapshot)


def imported(snapshot, prepared, *python):
    env = with_snapshot_variables(prepared.record.code, dict(prepared.variables))
    env.pop("VIRTUAL_ENV", None)
    command = [*python, "-c", "import pkg; print(pkg.NAME)"]
    return subprocess.check_output(command, cwd=snapshot / "scripts", env=env, text=True).strip()


def test_a_path_file_of_the_environment_leads_to_the_snapshot(tmp_path):
    commit(tmp_path, {"src/pkg/__init__.py": "NAME = 'first'", "scripts/.keep": "", ".gitignore": ".venv\n"})
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / ".venv"], check=True)
    site = next(tmp_path.glob(".venv/lib/*/site-packages"))
    write(site, {"pkg.pth": f"{tmp_path}/src\n"})
    snapshot, prepared = snapshot_of(tmp_path)
    shutil.rmtree(tmp_path / "src")
    assert imported(snapshot, prepared, tmp_path / ".venv/bin/python") == "first"


@pytest.mark.full
@pytest.mark.parametrize("package", ["pkg", "src/pkg"])
@pytest.mark.parametrize(("installer", "backend"), [("pip", "setuptools"), ("uv", "setuptools"), ("uv", "hatchling")])
def test_an_editable_install_is_imported_from_the_snapshot_and_stays_as_it_is(tmp_path, package, installer, backend):
    uv = shutil.which("uv", path=os.pathsep.join((os.path.dirname(sys.executable), os.environ["PATH"])))
    if installer == "uv" and uv is None:
        pytest.skip("uv is not installed")
    module = {"setuptools": "setuptools.build_meta", "hatchling": "hatchling.build"}[backend]
    settings = '[project]\nname = "pkg"\nversion = "1"\n'
    settings += f'[build-system]\nrequires = ["{backend}"]\nbuild-backend = "{module}"\n'
    files = {"pyproject.toml": settings, ".gitignore": ".venv\n*.egg-info\n", "scripts/.keep": ""}
    commit(tmp_path, {**files, f"{package}/__init__.py": "NAME = 'first'"})
    python = tmp_path / ".venv/bin/python"
    if installer == "pip":
        subprocess.run([sys.executable, "-m", "venv", tmp_path / ".venv"], check=True)
        subprocess.run([python, "-m", "pip", "install", "-q", "-e", tmp_path], check=True)
    else:
        subprocess.run([uv, "sync", "-q", "--python", sys.executable], cwd=tmp_path, check=True)
    snapshot, prepared = snapshot_of(tmp_path)
    assert "replaces PYTHONPATH" in snapshot_of(tmp_path, "env", "PYTHONPATH=lib", "true")[1].notes[-1]
    write(tmp_path, {f"{package}/__init__.py": "NAME = 'the second'"})
    assert imported(snapshot, prepared, *([python] if installer == "pip" else [uv, "run", "python"])) == "first"
    assert subprocess.check_output([python, "-c", "import pkg; print(pkg.NAME)"], cwd="/") == b"the second\n"


def test_a_named_model_of_any_format_is_renewed_and_a_rotated_checkpoint_is_named(tmp_path):
    write(tmp_path, {".gitignore": "*.pkl\n*.pt\n*.json", "m.pkl": "old", "e1.pt": "old", "my.json": "old"})
    snapshot, prepared = snapshot_of(tmp_path, "cat", "m.pkl", "my.json")
    write(tmp_path, {"m.pkl": "newer", "e2.pt": "newer", "my.json": "an edit"})
    (tmp_path / "e1.pt").unlink()
    assert check_code(prepared.record, "cat", os.environ).data_warning.endswith(" e1.pt, m.pkl")
    outputs.take_outputs(str(tmp_path), Snapshot(directory=str(snapshot), project_outputs_since_utc=0.0))
    assert [(snapshot / name).read_text() for name in ("m.pkl", "e2.pt", "my.json")] == ["newer", "newer", "old"]


def test_a_snapshot_that_fails_is_removed_without_the_files_that_it_links(tmp_path):
    commit(tmp_path, {"train.py": "", ".gitignore": "data/\n", "data/train.bin": "tokens"})
    earlier, _ = snapshot_of(tmp_path)
    plan = Plan((), copies=["train.py"] * 2, links={"data": f"{tmp_path}/data"})  # the second copy fails
    with pytest.raises(FileExistsError):
        make_snapshot(str(tmp_path), "train", plan, None)
    assert list(earlier.parent.glob("train-*")) == [earlier]
    assert (tmp_path / "data/train.bin").read_text() == "tokens"


def test_a_data_set_that_a_plain_job_has_made_is_not_copied_without_bounds(tmp_path, monkeypatch):
    snapshot, _ = snapshot_of(tmp_path)
    write(tmp_path, {"data/tokens.bin": "x" * 100})
    monkeypatch.setattr(outputs, "COPIED_BYTES_MAX", 10)
    wanted = Snapshot(directory=str(snapshot), project_outputs_since_utc=0.0)
    with pytest.raises(OSError, match="too much to data; run this job with --link"):
        outputs.take_outputs(str(tmp_path), wanted, time.time())
