"""A bundle has the files that `git ls-files` lists."""

import shutil
import subprocess

import pytest

from gpulayer.model.errors import InvalidRequest
from tests.files.bundles import files_in, tree

FILES = ("a.py", "a.log", "sp ace ", "src/a.py", "src/.env", "src/data/x", "data/x", "data/.gitkeep", "data/sub/y.py")


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.parametrize(
    "patterns",
    [
        "*\n!*/\n!*.py",
        "data/**\n!data/.gitkeep",
        "data/**\n!data/**/\n!*.py",
        "data/**/",
        "data/\n!src",
        ".env\n!src",
        "/*\n!/src\n.env",
        "!*\ndata/*",
        "*.log  \r\ndata/ \r\nsp ace\\ \r\n# a.py\r\n!\r\n/",
    ],
)
def test_the_same_files_are_excluded_as_in_git(tmp_path, patterns):
    tree(tmp_path, dict.fromkeys(FILES, "") | {".gitignore": patterns})
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    listed = subprocess.check_output(["git", "ls-files", "-zo", "--exclude-per-directory=.gitignore"], cwd=tmp_path)
    assert files_in(tmp_path) == set(listed.decode().split("\0")) - {""}


def test_the_rules_of_a_repository_do_not_apply_below_a_directory_that_they_exclude(tmp_path):
    tree(tmp_path, {".git/HEAD": "", ".gitignore": "/out\n*.bin", "out/app/x.bin": ""})
    assert files_in(tmp_path / "out/app") == {"x.bin"}


def test_an_invalid_range_is_refused_with_the_name_of_its_file(tmp_path):
    with pytest.raises(InvalidRequest, match=r"\.gpulayerignore"):
        files_in(tree(tmp_path, {".gpulayerignore": "[z-a]"}))
