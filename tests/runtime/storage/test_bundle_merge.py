"""A new bundle changes only what the service has left as the old bundle had it."""

import os

import pytest

from gpulayer.runtime.storage import bundle_merge


def merge(old, new, work):
    return bundle_merge.merge(old, new, work, work.with_name("record"), new.name)


def write(root, files):
    root.mkdir()
    for path, content in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        if content.startswith("->"):
            (root / path).symlink_to(content[2:])
        else:
            (root / path).write_text(content)
    return root


def read(root):
    found = {}
    for parent, directories, files in os.walk(root):
        for path in (root / parent / name for name in (*directories, *files)):
            if path.is_symlink() or path.is_file():
                found[str(path.relative_to(root))] = f"->{path.readlink()}" if path.is_symlink() else path.read_text()
    return found


@pytest.mark.parametrize(
    ("old", "new", "work", "result", "kept"),
    [
        ({"a": "1"}, {"a": "2"}, {"a": "1"}, {"a": "2"}, []),
        ({"a": "1"}, {"a": "2"}, {"a": "mine"}, {"a": "mine"}, ["a"]),
        ({"a": "1"}, {"a": "1"}, {"a": "mine"}, {"a": "mine"}, []),
        ({"a": "1"}, {"a": "2"}, {"a": "2"}, {"a": "2"}, []),
        ({"a": "1"}, {"a": "1"}, {}, {}, []),
        ({"a": "1"}, {"a": "2"}, {}, {"a": "2"}, []),
        ({"d/a": "1"}, {}, {"d/a": "1", "d/b": "mine"}, {"d/b": "mine"}, []),
        ({"a": "1"}, {}, {"a": "mine"}, {"a": "mine"}, []),
        ({}, {"a": "2", "b": "2"}, {"a": "mine"}, {"a": "mine", "b": "2"}, ["a"]),
        ({"d/a": "1"}, {"d": "2"}, {"d/a": "1"}, {"d": "2"}, []),
        ({"d/a": "1"}, {"d": "2"}, {"d/a": "1", "d/b": "mine"}, {"d/b": "mine"}, ["d"]),
        ({"d": "1"}, {"d/a": "2"}, {"d": "1"}, {"d/a": "2"}, []),
        ({"d": "1"}, {"d/a": "2"}, {"d": "mine"}, {"d": "mine"}, ["d"]),
        ({"l": "->x"}, {"l": "->y"}, {"l": "->x"}, {"l": "->y"}, []),
        ({"a": "1"}, {"a": "2"}, {"a": "->b", "b": "1"}, {"a": "->b", "b": "1"}, ["a"]),
    ],
)
def test_each_path_is_merged_by_its_three_versions(tmp_path, old, new, work, result, kept):
    trees = [write(tmp_path / name, files) for name, files in (("old", old), ("new", new), ("work", work))]
    assert merge(*trees) == kept
    assert read(trees[2]) == result


def test_a_link_in_place_of_a_directory_is_neither_followed_nor_replaced(tmp_path):
    outside = write(tmp_path / "outside", {"a": "1", "gone": "1"})
    old = write(tmp_path / "old", {"d/a": "1", "d/gone": "1"})
    work = write(tmp_path / "work", {"d": f"->{outside}"})
    assert merge(old, write(tmp_path / "new", {"d/a": "2"}), work) == ["d"]
    assert (read(outside), read(work)) == ({"a": "1", "gone": "1"}, {"d": f"->{outside}"})


def test_a_script_that_has_only_become_executable_is_replaced(tmp_path):
    trees = [write(tmp_path / name, {"run": "1"}) for name in ("old", "new", "work")]
    (trees[1] / "run").chmod(0o755)
    merge(*trees)
    assert os.access(trees[2] / "run", os.X_OK)


def test_a_rollback_takes_back_only_what_the_update_has_written(tmp_path):
    first = {"app": "1", "demo": "1"}
    second = {"app": "2", "demo": "edited", "notes": "mine", "extra": "2"}
    work = write(tmp_path / "work", {"app": "1", "demo": "edited", "notes": "mine"})
    for attempt in ("interrupted", "repeated"):
        (tmp_path / attempt).mkdir()
        assert merge(write(tmp_path / attempt / "old", first), write(tmp_path / attempt / "b2", second), work) == []
    assert merge(write(tmp_path / "old", second), write(tmp_path / "b1", first), work) == ["demo"]
    assert read(work) == {"app": "1", "demo": "edited", "notes": "mine"}
