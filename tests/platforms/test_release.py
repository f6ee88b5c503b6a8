"""The release script, its files, and the workflow that runs it."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from gpulayer import __version__
from tests.platforms.tools import REPOSITORY, conda_environment, run

WORKFLOWS = sorted(REPOSITORY.glob(".github/workflows/*.yml"))
NOTES = (
    "# Release notes\n\n## 1.10.0\n\nLater.\n\n## 1.1.0\n\n### New\n\n- [A](docs/a.txt#b).\n\n## 1.0.0\n\nEarlier.\n"
)
# Takes the place of the compiler's two minutes. The tests marked `full` check the files of a real build.
QUICK_BUILD = """#!/bin/sh
printf '#!/bin/sh\\necho 1.1.0\\n' >"$1" && chmod +x "$1" && echo wheel >"$2/gpulayer-1.1.0-py3-none-any.whl"
"""


@pytest.fixture
def tree(tmp_path):
    for name, text in {"gpulayer/__init__.py": '__version__ = "1.1.0"\n', "executable/build": QUICK_BUILD}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    (tmp_path / "executable/build").chmod(0o755)
    (tmp_path / "CHANGELOG.md").write_text(NOTES)
    shutil.copy(REPOSITORY / "executable/release", tmp_path / "executable")
    return tmp_path


@pytest.fixture
def files() -> Path:
    path = os.environ.get("GPULAYER_TEST_RELEASE", "")
    if not os.path.isdir(path):
        pytest.skip("run executable/release, and set GPULAYER_TEST_RELEASE to dist/release")
    return Path(path).absolute()


@pytest.mark.parametrize(
    ("tag", "heading", "cause"),
    [("v1.2.0", "## 1.1.0", "v1.1.0"), ("", "## 1.1.0", "v1.1.0"), ("v1.1.0", "## 1.1.0 (unreleased)", "CHANGELOG")],
)
def test_a_wrong_tag_or_unreleased_notes_are_refused(tree, tag, heading, cause):
    (tree / "CHANGELOG.md").write_text(NOTES.replace("## 1.1.0", heading))
    done = run(tree / "executable/release", tag, check=False)
    assert (done.returncode, cause in done.stderr, (tree / "dist").exists()) == (1, True, False)


def test_the_notes_are_the_versions_own_and_link_to_its_tag(tree):
    run(
        tree / "executable/release", "v1.1.0", env={"GITHUB_SERVER_URL": "https://git.test", "GITHUB_REPOSITORY": "o/r"}
    )
    notes = (tree / "dist/release/NOTES.md").read_text()
    assert notes == "### New\n\n- [A](https://git.test/o/r/blob/v1.1.0/docs/a.txt#b).\n"


def test_nothing_tells_a_user_to_install_the_package_by_name():
    """That name belongs to another project on the public index."""
    by_name = re.compile(r"""(?:(?:pip3?|pipx|uv tool) install|uv add|uvx)(?: -\S+)* ["']?gpulayer(?![\w./-]|\S* @)""")
    listed = run("git", "ls-files", "--", ":!tests", ":!*.png", cwd=REPOSITORY, check=False).stdout.splitlines()
    if not listed:
        pytest.skip("not a git work tree")
    assert by_name.search("pip install -U 'gpulayer[executor]'")
    assert not [name for name in listed if by_name.search((REPOSITORY / name).read_text(errors="replace"))]


@pytest.mark.full
def test_the_files_match_their_checksums_and_install(files, tmp_path):
    wheel, program = f"gpulayer-{__version__}-py3-none-any.whl", f"gpulayer-{__version__}-linux-{os.uname().machine}"
    assert sorted(path.name for path in files.iterdir()) == ["NOTES.md", "SHA256SUMS", program, wheel]
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=files).stdout.split() == [
        f"{program}:",
        "OK",
        f"{wheel}:",
        "OK",
    ]
    assert (files / "NOTES.md").read_text().strip() in (REPOSITORY / "CHANGELOG.md").read_text()
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    run(tmp_path / "venv/bin/pip", "install", "--quiet", "--no-compile", files / wheel)
    env = {"GPULAYER_UNPACK_DIR": tmp_path / "unpacked", "GPULAYER_DATA_DIR": tmp_path / "data"}
    for command in (tmp_path / "venv/bin/gpulayer", files / program):
        assert run(command, "submit", "--target", "local", "--", "echo", "hi", env=env, cwd=tmp_path).stdout == "hi\n"


@pytest.mark.full
def test_the_workflow_passes_actionlint_and_the_scripts_pass_shellcheck():
    programs = conda_environment("actionlint", "shellcheck") / "bin"
    run(programs / "actionlint", f"-shellcheck={programs}/shellcheck", *WORKFLOWS, cwd=REPOSITORY)
    run(programs / "shellcheck", "-xa", "executable/release", "executable/build", ".ci/run", cwd=REPOSITORY)
