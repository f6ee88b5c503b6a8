"""A created account is never given to a second person, although a restored cluster offers its uid again."""

import grp
import pwd

import pytest

from gpulayer.runtime.process import new_accounts

UID = 70000


@pytest.fixture
def users(monkeypatch):
    """A user database to which `useradd` adds. The real one needs root (tests/integration/users)."""
    entries = []

    def run(tool, *arguments):
        options = dict(each.partition("=")[::2] for each in arguments)
        if tool == "useradd":
            ids = int(options["--uid"]), int(options["--gid"])
            entries.append(pwd.struct_passwd((arguments[-1], "x", *ids, options["--comment"], "/", "/bin/sh")))

    monkeypatch.setattr(new_accounts, "_run", run)
    monkeypatch.setattr(new_accounts, "missing_tool", str)
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: {each.pw_uid: each for each in entries}[uid])
    monkeypatch.setattr(pwd, "getpwnam", lambda name: {each.pw_name: each for each in entries}[name])
    monkeypatch.setattr(grp, "getgrgid", {}.__getitem__)
    return entries


def test_the_uid_of_one_person_is_refused_to_another(users):
    hers = new_accounts.provide("alice", UID)
    with pytest.raises(new_accounts.UidInUse, match="somebody else's account"):
        new_accounts.provide("bob", UID)
    assert new_accounts.provide("alice", UID) == hers
    assert users == [hers]


@pytest.mark.parametrize(("name", "uid"), [("renamed", UID), (f"gl-{UID}", UID + 1)])
def test_her_account_is_refused_once_its_name_or_uid_was_changed(users, name, uid):
    hers = new_accounts.provide("alice", UID)
    users[0] = pwd.struct_passwd((name, "x", uid, *hers[3:]))
    with pytest.raises(new_accounts.UidInUse):
        new_accounts.provide("alice", UID)
