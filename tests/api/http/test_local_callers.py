"""The user database may be a slow directory service, and an admin's request asks it on the daemon's only loop."""

import os
import pwd

import trio

from gpulayer.api.http.local_callers import local_caller


def test_an_admin_at_the_socket_is_looked_up_only_once(monkeypatch):
    first = trio.run(local_caller, os.geteuid(), None)
    asked = []
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: asked.append(uid) or pwd.getpwnam("root"))

    assert trio.run(local_caller, os.geteuid(), None).name == first.name
    assert asked == []
