"""A store takes an installed environment from the other store of its data directory."""

import shutil
import subprocess
import sys

import pytest

from gpulayer.runtime.weights.neighbours import clone_environment


def installed(data_dir):
    source = data_dir / "weights/sets/key"
    (source / "bin").mkdir(parents=True)
    (data_dir / "weights").chmod(0o755)
    (source / "bin/python3").symlink_to(sys.executable)
    (source / "bin/python").symlink_to(source / "bin/python3")
    (source / "bin/engine").write_text(f"#!{source}/bin/python\nimport sys; print(sys.executable)")
    (source / "bin/engine").chmod(0o755)
    (source / "bin/compiled").write_text(f"\0{source}")
    (source / "library.py").write_text("")
    source.with_suffix(".json").touch()
    target = data_dir / "local-weights/sets/key"
    (target / "unfinished").mkdir(parents=True)
    return source, target


@pytest.mark.parametrize("length", [1, 250])
def test_the_clone_shares_files_and_works_without_the_original(tmp_path, length):
    source, target = installed(tmp_path / ("d" * length))
    assert clone_environment(target.parents[1], "key", lambda: None)
    assert not (target / "unfinished").exists()
    assert (target / "library.py").samefile(source / "library.py")
    assert (target / "bin/compiled").samefile(source / "bin/compiled")
    shutil.rmtree(source)
    assert subprocess.check_output([target / "bin/engine"], text=True) == f"{target}/bin/python\n"


def test_a_store_that_others_can_write_is_not_trusted(tmp_path):
    source, target = installed(tmp_path)
    source.parents[1].chmod(0o775)
    assert not clone_environment(target.parents[1], "key", lambda: None)


def test_an_environment_that_is_evicted_meanwhile_does_not_count(tmp_path):
    source, target = installed(tmp_path)
    assert not clone_environment(target.parents[1], "key", lambda: source.with_suffix(".json").unlink(missing_ok=True))
