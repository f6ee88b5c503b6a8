"""The formats match the lock, and the lock catches the changes that it exists for."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

import gpulayer
from tests.formats import lock, paths
from tests.formats.describe import describe
from tests.formats.entry import Entry

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def current():
    return describe()


def test_the_formats_match_the_lock(current):
    found = lock.violations(current)
    assert not found, "\n".join(["incompatible format changes (see docs/contributing/formats.md):", *found])
    stale = [
        name for name in current if lock.render(name, current[name]) != (lock.DIRECTORY / f"{name}.txt").read_text()
    ]
    assert not stale, f"the lock lacks additions; run {lock.COMMAND}"


@pytest.mark.parametrize(
    ("name", "change", "expected"),
    [
        ("cli", lambda entries: [each for each in entries if each.key != "job logs -f"], "job logs -f was removed"),
        ("cli", lambda entries: [*entries, Entry("top --view", "value", "top", True)], "is new and required"),
        ("python", lambda entries: [each._replace(value="force") for each in entries], "Job.cancel(0) changed"),
        ("types", lambda entries: [each for each in entries if each.key != "Copied.files"], "Copied.files was removed"),
        ("levels", lambda entries: [*entries, Entry("Job.name", "1")], "has the released level 1"),
    ],
)
def test_a_change_to_a_released_interface_is_reported(current, name, change, expected):
    assert [each for each in lock.violations(current | {name: change(current[name])}) if expected in each]


@pytest.mark.parametrize(
    ("source", "is_locked"),
    [
        ('def main(): ...\nif __name__ == "__main__":\n    main()', True),
        ('from elsewhere import main\nif __name__ == "__main__":\n    raise SystemExit(main())', True),
        ('def main(): ...\nif __name__ == "__main__":\n    pass', False),
        ("def main(): ...", False),
    ],
)
def test_a_program_counts_only_while_it_calls_its_entry_point(current, tmp_path, monkeypatch, source, is_locked):
    (tmp_path / "probes").mkdir()
    (tmp_path / "probes" / "gpu.py").write_text(source)
    monkeypatch.setattr(paths, "PACKAGE", tmp_path)
    found = lock.violations(current | {"paths": list(paths.paths())})
    assert ("paths: probes/gpu.py was removed or renamed" not in found) == is_locked
    assert "paths: gateway/__main__.py was removed or renamed" in found


def test_a_released_line_cannot_be_deleted_from_the_lock(current, tmp_path):
    for name, text in lock_files(lock.DIRECTORY).items():
        (tmp_path / name).write_text(text.replace("job logs -f :: flag\n", ""))
    assert lock.violations(current, tmp_path) == ["the released lines of the lock were edited; restore them"]


def lock_files(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.glob("*.txt")}


def regenerate_after(edits: Iterable[tuple[str, str]], tree: Path) -> subprocess.CompletedProcess[str]:
    """Apply regex edits to a copy of the package in `tree`, then regenerate a copy of the lock there."""
    shutil.copytree(Path(gpulayer.__file__).parent, tree / "gpulayer")
    for name, text in lock_files(lock.DIRECTORY).items():
        (tree / name).write_text(text)
    sources = {path: path.read_text() for path in tree.rglob("*.py")}
    for pattern, replacement in edits:
        matching = [path for path, source in sources.items() if re.search(pattern, source)]
        assert matching, f"no source matches {pattern}"
        for path in matching:
            sources[path] = re.sub(pattern, replacement, sources[path])
            path.write_text(sources[path])
    return subprocess.run(
        [sys.executable, "-m", "tests.formats.lock", str(tree)],
        cwd=tree,  # first on the module path
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=300,
    )


def appended_to(name: str, line: str) -> tuple[str, str]:
    """Return an edit that adds a line at the end of a class."""
    return rf"(?s)(\nclass {name}\(.*?)(?=\n\n\n|\n\Z)", rf"\1\n    {line}"


# What the lock must report, and the edit that causes it.
BREAKING = {
    "cbor: Requirements.gpu_models was removed": (r"(?<!placement\.cluster\.)\bgpu_models\b", "gpu_types"),
    "cbor: LogEntry.command|CordonNode was removed": (r"\bCordonNode\b", "Cordon"),
    "cbor: _Kept was removed": (r"\b_Kept\b", "_Remembered"),
    "cbor: Rollout.max_unavailable changed from `int = 1` to `int = 2`": (
        r"max_unavailable: int = 1",
        "max_unavailable: int = 2",
    ),
    "cbor: Load.cpu_percent changed from `int = 0` to `float = 0`": (r"cpu_percent: int = 0", "cpu_percent: float = 0"),
    "cbor: Hello.region is new and required": appended_to("Hello", "region: str"),
    "cbor: StopJob.quiet is new; declare StopJob.quiet": appended_to("StopJob", "quiet: bool = False"),
    "cbor: Order.nice is new; declare Order.nice": appended_to("Order", "nice: int = 0"),
    "cbor: Accelerator.fault=hot is new; declare": (r'Literal\["", "errors", ', 'Literal["", "hot", "errors", '),
    "cbor: LogEntry.command|Pause is new; declare Pause": (
        r"\nCommand: TypeAlias = \(",
        "\nclass Pause(Struct):\n    pass\nCommand: TypeAlias = (Pause |",
    ),
    "gossip: kind.07 changed from `Dead` to `Left`": (
        r"7: msg.Dead,\n    8: msg.Left,",
        "7: msg.Left,\n    8: msg.Dead,",
    ),
    "gossip: Run.01 changed from `epoch: int` to `run_id: int`": (
        r"    epoch: int\n    run_id: int\n",
        "    run_id: int\n    epoch: int\n",
    ),
    "changed from `'daemon'` to `'silent'`": (r'Literal\["daemon", "silent"\]', 'Literal["silent", "daemon"]'),
    "names: refusal.missing_label was removed": (r"\bMissingLabel\b", "LabelMissing"),
    "names: cluster-file.is_needless was removed": (r"\bis_needless\b", "is_obsolete"),
    "api: POST /v1/cluster/rotate-keys was removed": (r"/v1/cluster/rotate-keys", "/v1/keys/rotate"),
    "Node.gpus_excluded was removed": (r"gpus_excluded: Annotated", "excluded: Annotated"),
    "types: TargetGroup was removed": (r'\n    "TargetGroup",', ""),
    "paths: gpulayer.cli.slurm_commands:sbatch_in_job was removed": (r"\bsbatch_in_job\b", "submit_in_job"),
    "paths: gateway/__main__.py was removed": (r"main\(\*sys\.argv\[1:\]\)", "pass"),
    "levels: SetMember.held is in the feature table, but in no format": (r'"SetMember\.is_held"', '"SetMember.held"'),
}


@pytest.mark.full
def test_breaking_changes_are_reported_and_not_recorded(tmp_path: Path) -> None:
    done = regenerate_after(BREAKING.values(), tmp_path)
    assert (done.returncode, done.stderr) == (1, "")
    assert not [expected for expected in BREAKING if expected not in done.stdout], done.stdout
    assert lock_files(tmp_path) == lock_files(lock.DIRECTORY)


@pytest.mark.full
def test_renames_with_wire_names_and_new_wording_change_nothing_and_additions_are_recorded(tmp_path: Path) -> None:
    edits = [
        (r"\bCordonNode\b", "Cordon"),
        appended_to("Cordon", 'WIRE_NAME = "CordonNode"'),
        (r"\bMissingLabel\b", "LabelMissing"),
        appended_to("LabelMissing", 'WIRE_NAME = "MissingLabel"'),
        (r"\bplanned_at\b", "plan_index"),
        (r"plan_index: int = 0", 'plan_index: int = msgspec.field(default=0, name="planned_at")'),
        (r'description="', 'description="Reworded. '),
        appended_to("Hello", 'region: str = ""'),
        appended_to("StopJob", "quiet: bool = False"),
        (r"# Add new features above", 'Feature(level=99, name="quiet", formats=("StopJob.quiet",)),\n#'),
        # A new stored type is found by its decode() call.
        (r"\nclass _Kept\(", "\nclass Note(Struct):\n    text: str\ndef _note(): decode(Note, b'')\nclass _Kept("),
    ]
    done = regenerate_after(edits, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    before, after = (set("".join(lock_files(each).values()).splitlines()) for each in (lock.DIRECTORY, tmp_path))
    assert before < after
    assert after - before == {
        "Hello.region :: str = ''",
        "StopJob.quiet :: bool = False",
        "StopJob.quiet :: 99",
        "Note",
        "Note.text :: str",
    }
