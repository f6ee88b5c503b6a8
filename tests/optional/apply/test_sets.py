"""Whose objects a set has, and what its prune removes."""

from pathlib import Path

import pytest

import gpulayer as gl
from tests.integration.terminals import Screen
from tests.optional.apply.applying import as_user, changes, live_names, options_of, run, waiting_service, write

REMOVED = ("remove", 0)


def services(*names):
    return "".join(map(waiting_service, names))


def test_prune_removes_only_what_the_set_has_created_or_adopted(node, files):
    def by_hand(name):
        node.submit(["sleep", "300"], name=name, labels={"nowhere": "1"})

    by_hand("found")
    directory = files(a=services("found", "made", "again", "stays"))
    assert "has not created services.found" in node.cli("apply", directory).stderr
    node.cancel("again")
    by_hand("again")
    assert node.cli_json("apply", files(a=services("stays")))["leftovers"] == ["services.made"]
    assert changes(node, directory, "--prune") == {"services.made": REMOVED}

    files(a=run(node, "export"))
    assert node.cli_json("apply", directory, "--adopt")["adopted"] == ["services.again", "services.found"]
    assert changes(node, files(a=services("stays", "again")), "--prune") == {"services.found": REMOVED}


def test_two_people_with_directories_of_one_name_prune_only_their_own(node, files, tmp_path):
    ann, bob = options_of(node, "ann"), options_of(node, "bob")
    run(node, "apply", write(tmp_path / "ann/deploy", a=services("of-ann") + "[quotas]\nann = 1"), *ann)
    run(node, "apply", write(tmp_path / "bob/deploy", a=services("of-bob", "old")), *bob)
    directory = write(tmp_path / "bob/deploy", a=services("of-bob"))
    assert changes(node, directory, *bob, "--prune") == {"services.old": REMOVED}
    assert changes(node, write(tmp_path / "ann/deploy", a=services("of-ann")), *ann, "--prune") == {
        "quotas.ann": REMOVED
    }
    assert live_names(node) == {"of-ann", "of-bob"}


def test_a_table_that_has_moved_to_another_set_is_pruned_only_when_neither_has_it(node, files, tmp_path):
    run(node, "apply", write(tmp_path / "first", a=services("moved", "one")))
    run(node, "apply", write(tmp_path / "second", a=services("moved", "two")))
    done = node.cli("apply", write(tmp_path / "first", a=services("one")), "--prune")
    assert (done.stdout, "moved: not pruned, because the set second" in done.stderr) == ("", True)
    run(node, "apply", str(tmp_path / "second"), "--adopt")
    assert changes(node, write(tmp_path / "second", a=services("two")), "--prune") == {"services.moved": REMOVED}


def test_a_copy_with_another_set_name_changes_nothing_of_the_original_until_it_adopts(node, files, tmp_path):
    def web(word):
        return services("web") + f'env = {{ WORD = "{word}" }}\n'

    production = files(set='set = "production"', web=web("one"))
    run(node, "apply", production)
    staging = write(tmp_path / "copy", set='set = "staging"', web=web("two") + services("extra"))
    for options in ((), ("--dry-run",)):
        done = node.cli("apply", staging, *options)
        assert (done.returncode != 0, "set production" in done.stderr, "--adopt" in done.stderr) == (True, True, True)
    assert (node.job("web")["revision"], live_names(node)) == (1, {"web"})

    files(web=web("three"))
    assert changes(node, f"{production}/web.toml") == {"services.web": ("update", 0)}
    assert "services.web" in changes(node, staging, "--adopt")
    write(tmp_path / "copy", web=web("four"))
    assert changes(node, staging) == {"services.web": ("update", 0)}


def test_one_file_of_a_set_prunes_only_what_it_has_described(node, files, tmp_path):
    named = 'set = "parts"\n'
    directory = files(a=named + services("a1", "a2", "a3"), b=named + services("b1"))
    run(node, "apply", directory)
    files(a=named + services("a1", "a2"))
    assert changes(node, f"{directory}/a.toml", "--prune") == {"services.a3": REMOVED}
    Path(directory, "a.toml").unlink()
    files(renamed=named + services("a1"))
    assert changes(node, f"{directory}/renamed.toml", "--prune") == {"services.a2": REMOVED}
    copy = write(tmp_path / "elsewhere", renamed=named + services("a1"))
    assert changes(node, f"{copy}/renamed.toml", "--prune") == {}


def test_a_team_keeps_one_repository_by_naming_its_owner(node, files):
    ann, bob = options_of(node, "ann"), options_of(node, "bob")
    gl.connect(ann[1], ann[3]).set_secret("DATABASE", "x")
    run(node, "apply", files(a=services("first", "second")), *ann)
    directory = files(a=services("first", "new") + 'secret = "DATABASE"')
    assert 'begin a file with owner = "ann"' in node.cli("apply", directory, *bob).stderr
    assert changes(node, files(team='owner = "ann"'), *bob, "--prune") == {
        "services.new": ("create", 0),
        "services.second": REMOVED,
    }
    assert (node.job("new")["owner"], changes(node, directory, *ann, "--prune")) == ("ann", {})


def test_naming_an_owner_gives_no_further_rights(node, files):
    job = {"services": {"s": {"spec": {"command": ["true"]}}}}
    with pytest.raises(gl.PermissionDenied, match="belong to ann"):
        as_user(node, "eve").apply({"owner": "ann"}, "s", prune=True)
    submitter = gl.connect(*options_of(node, "sam", "submit")[1::2])
    with pytest.raises(gl.PermissionDenied, match="only an admin"):
        submitter.apply({"owner": "ann"} | job, "s")
    # A table that changes nothing passes. It must neither adopt the object nor protect it.
    node.client().apply({"quotas": {"eve": 1}}, "quotas")
    assert as_user(node, "eve").apply({"quotas": {"eve": 1}}, "s", adopt=True)["adopted"] == []
    assert len(node.client().apply({}, "quotas", prune=True)["changes"]) == 1


def test_a_terminal_is_asked_before_a_service_is_cancelled(node, files):
    run(node, "apply", files(a=services("kept", "doomed")))
    command = [*node.command, "apply", files(a=services("kept")), "--prune", "--data-dir", str(node.data_dir)]
    for answer, code, names in (("no", 2, {"kept", "doomed"}), ("yes", 0, {"kept"})):
        screen = Screen(command, node.env)
        try:
            screen.expect("cancels services.doomed")
            screen.type(f"{answer}\n")
            assert (screen.exit_code(), live_names(node)) == (code, names)
        finally:
            screen.close()


def test_a_terminal_is_asked_before_a_change_to_a_colleagues_set_unless_the_files_name_it(node, tmp_path):
    ann, bob = options_of(node, "ann"), options_of(node, "bob")
    run(node, "apply", write(tmp_path / "ann/deploy", a="[quotas]\nann = 1"), *ann)
    for header, code in (("", 2), ('set = "deploy"\n', 0)):
        directory = write(tmp_path / "bob/deploy", a=f"{header}[quotas]\nann = 2")
        assert changes(node, directory, *bob, "--dry-run")
        screen = Screen([*node.command, "apply", directory, "--prune", *bob], node.env)
        try:
            if not header:
                screen.expect("changes quotas.ann of ann's set deploy")
                screen.type("no\n")
            assert screen.exit_code() == code
        finally:
            screen.close()
    assert not changes(node, directory, *bob, "--dry-run")
