"""Show how commands, directories and health checks are read from Python arguments."""

from pathlib import Path

from gpulayer.client.check import Check, definition_of, patch_of
from gpulayer.client.validation import arguments_of, bundle_source
from tests.core.case_texts import check_cases, tried


def test_a_command_is_a_list_of_strings_or_paths(snapshot):
    commands = {
        "list": ["ls", Path("/srv")],
        "string": "ls -l",
        "mapping": {"a": "b"},
        "number": 5,
        "number inside": ["sleep", 5],
        "bytes inside": [b"ls"],
    }
    cases = {name: tried(arguments_of, each) for name, each in commands.items()}
    check_cases(
        snapshot, cases | {f"bundle {each!r}": tried(bundle_source, each) for each in ("/srv/a/../b", "", "a\0", 5)}
    )


def test_a_check_accepts_convenient_forms(snapshot):
    check_cases(
        snapshot,
        {
            "path": definition_of("/health"),
            "request": definition_of(Check("/h", method="put", headers={"A": "b"}, status=204)),
            "command": definition_of(Check(command=["test", "a b"])),
            "wrong type": tried(definition_of, 5),
            "wrong value": tried(Check, "/h", unready_after=0),
            "repr": repr(Check("/h")),
            "patch with nothing": patch_of(None),
            "patch of a path": sorted(patch_of({"path": "/h", "headers": ("A: b",)}).items()),
            "patch of a command": sorted(patch_of({"command": ("true",)}).items()),
            "patch of an interval": patch_of({"interval_seconds": 2}),
            "patch with an unknown key": tried(patch_of, {"url": "/h"}),
        },
    )


def test_checks_are_equal_by_their_definition():
    assert len({Check("/a"), Check("/a"), Check("/b")}) == 2
    assert Check("/a") != Check("/b")
    assert Check("/a") != "/a"
