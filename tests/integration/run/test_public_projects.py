"""In the layouts of public projects, a snapshot is right with a declaration, and also by its printed advice."""

import json
import re
import shlex
import shutil

import pytest

from tests.integration.run.public_projects import PROJECTS
from tests.integration.run.repository import PYTHON, commit, declare_as_advised, ended, git, write

pytestmark = pytest.mark.shared_daemon

# Like the real programs, it has its paths from a configuration, and not from its command line.
PROGRAM = """\
import json, os
os.chdir(os.path.dirname(os.path.abspath(__file__)))
reads, writes, renames = json.load(open("use.json"))
read = {path: open(path).readline().strip() for path in reads}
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


def laid_out(project, name, use, files):
    """Return the project's root, and the arguments of `run`."""
    public = PROJECTS[name]
    root = project.directory / name
    files |= {"program.py": PROGRAM, "use.json": json.dumps([[*public.inputs, *use.reads], use.writes, use.renames])}
    commit(root, files | dict.fromkeys(public.tracked, ""))
    commit(root, {".gitignore": public.ignored})
    originals = public.inputs | public.earlier_outputs
    write(root, {path: f"{path}\n" for path in originals})
    for path, size in originals.items():
        with open(root / path, "r+") as file:
            file.truncate(size)
    program = "program.py" if public.directory == "." else "../program.py"
    return root, ("--workdir", str(root / public.directory), PYTHON, program, *use.arguments)


def check_files(name, use, root, output):
    public = PROJECTS[name]
    read = next(json.loads(line) for line in output.splitlines() if line.startswith(b"{"))
    assert read == {path: path for path in (*public.inputs, *use.reads)}
    for path in public.inputs | public.earlier_outputs:
        with open(root / path) as file:
            assert file.readline().strip() == path
    shutil.rmtree(root / ".gpulayer")  # it may have a large copy


@pytest.mark.parametrize(("name", "use_name"), CASES)
def test_with_a_declaration_the_job_reads_the_right_bytes_and_replaces_nothing(project, name, use_name):
    use = getattr(PROJECTS[name], use_name)
    settings = f"[tool.gpulayer]\nprivate = true\n{PROJECTS[name].declaration}\n"
    root, command = laid_out(project, name, use, {"pyproject.toml": settings})
    changes = git(root, "status", "--porcelain")
    if use.copy_output:
        code, _, notes = project.run(*command)
        assert (code, f"--copy-output {use.copy_output}" in notes) == (1, True)
        assert ("warning: it starts without" in notes) == ("resume" in " ".join(use.arguments))
        command = ("--copy-output", use.copy_output, *command)
    job = project.queue(*command)
    assert ended(project, job)[0]["warnings"] == []
    assert git(root, "status", "--porcelain") == changes
    check_files(name, use, root, project.cli("job", "logs", job)[1])


@pytest.mark.parametrize(("name", "use_name"), CASES)
def test_without_one_the_printed_advice_leads_to_the_same(project, name, use_name):
    use = getattr(PROJECTS[name], use_name)
    root, command = laid_out(project, name, use, {})
    code, output, errors = project.run("--snapshot", *command)
    if code == 125:
        declare_as_advised(errors)
        code, output, errors = project.run("--snapshot", *command)
    if code != 0 and "'../datasets/" in errors:
        assert "--link" in errors + project.cli("job", "status", "program")[1].decode()
        command = ("--link", "../datasets", *command)
        code, output, errors = project.run("--snapshot", *command)
    if code != 0:
        options = re.search("give gpulayer run: (.*)", errors)[1]
        code, output, errors = project.run(*shlex.split(options), *command)
    assert code == 0, errors
    check_files(name, use, root, output)
