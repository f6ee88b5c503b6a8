"""In the layouts of public projects, a declared snapshot is right, and the status of a guessed one says what is not."""

import json
import shutil

import pytest

from tests.integration.run.public_projects import PROJECTS
from tests.integration.run.repository import PYTHON, commit, git, write

pytestmark = pytest.mark.shared_daemon

# Like the real programs, it has its paths from a configuration, and not from its command line.
PROGRAM = """\
import json, os
os.chdir(os.path.dirname(os.path.abspath(__file__)))
reads, writes, renames = json.load(open("use.json"))
read = {path: open(path).readline().strip() if os.path.exists(path) else None for path in reads}
if renames and os.path.exists(renames[0]):
    os.rename(*renames)
for path in writes:
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    with open(path, "w") as file:
        file.write("new\\n")
print(json.dumps(read))
"""
IN_THE_GATE = {("yolov5", "resume"), ("nanoGPT", "resume"), ("Time-Series-Library", "train")}
CASES = [
    pytest.param(name, use, marks=() if (name, use) in IN_THE_GATE else pytest.mark.full)
    for name in PROJECTS
    for use in ("train", "resume")
]


def run_in(project, name, use_name, *, is_declared):
    """Return the job's status, the files that it has read wrongly, and those of the project that it has replaced."""
    public = PROJECTS[name]
    use = getattr(public, use_name)
    root = project.directory / name
    reads = [*public.inputs, *use.reads]
    settings = f"private = true\n{public.declaration}" if is_declared else "snapshot = true"
    files = {"program.py": PROGRAM, "use.json": json.dumps([reads, use.writes, use.renames])}
    commit(root, {**files, **dict.fromkeys(public.tracked, ""), "pyproject.toml": f"[tool.gpulayer]\n{settings}\n"})
    commit(root, {".gitignore": public.ignored})
    originals = public.inputs | public.earlier_outputs
    write(root, {path: f"{path}\n" for path in originals})
    for path, size in originals.items():
        with open(root / path, "r+") as file:
            file.truncate(size)
    changes = git(root, "status", "--porcelain")

    program = "program.py" if public.directory == "." else "../program.py"
    command = ("--workdir", str(root / public.directory), PYTHON, program, *use.arguments)
    if is_declared and use.copy_output:
        code, output, notes = project.run("--detach", *command)
        assert (code, "--copy-output" in notes, use.copy_output in notes) == (0, True, True)
        assert (f"add: --copy-output {use.copy_output}\n" in notes) == ("resume" in " ".join(use.arguments))
        project.daemon.wait_ended(output.decode().strip())
        command = ("--copy-output", use.copy_output, *command)
    job = project.queue(*command)
    code, output, errors = project.cli("job", "wait", "--json", job)
    assert code == 0, (errors, project.cli("job", "logs", job))
    read = next(json.loads(line) for line in project.cli("job", "logs", job)[1].splitlines() if line.startswith(b"{"))
    replaced = [path for path in originals if first_line(root / path) != path]
    assert not is_declared or git(root, "status", "--porcelain") == changes
    shutil.rmtree(root / ".gpulayer")  # it may have a large copy
    return json.loads(output), [path for path in reads if read[path] != path], replaced


def first_line(path):
    with open(path) as file:
        return file.readline().strip()


@pytest.mark.parametrize(("name", "use"), CASES)
def test_with_a_declaration_the_job_reads_the_right_bytes_and_replaces_nothing(project, name, use):
    status, misread, replaced = run_in(project, name, use, is_declared=True)
    assert (misread, replaced, status["warnings"]) == ([], [], [])


@pytest.mark.parametrize(("name", "use"), CASES)
def test_without_one_the_status_names_what_was_replaced_or_left_out(project, name, use):
    status, misread, replaced = run_in(project, name, use, is_declared=False)
    said = " ".join(each["text"] for each in status["warnings"] if each["code"] == "project_changed")
    assert [path for path in replaced if path not in said] == []
    left_out = tuple(status["origin"]["code"]["left_out"])
    # What lies beside the project is never in a snapshot. The hint of a failure says so.
    assert [path for path in misread if not path.startswith((*left_out, "../"))] == []
