"""All readers share one overview, but a user must not see the commands of others in it."""

from contextlib import closing

from tests.accounts import UserOf


def test_a_user_sees_only_their_own_commands_and_directories(daemon):
    alice, bob = UserOf(daemon, "alice"), UserOf(daemon, "bob")
    own = alice.submit(["echo", "own"], gpus=64, workdir="/own")
    before = bob.submit(["echo", "before"], gpus=64, workdir="/private")
    with closing(alice.client().follow_overview()) as stream:
        next(stream)
        after = daemon.batch(["echo", "after"], gpus=64)
        jobs = next(seen["jobs"] for seen in stream if after in seen["jobs"])
    assert [jobs[id]["command_line"] for id in (own, before, after)] == ["echo own", None, None]
    assert [jobs[id]["directory"] for id in (own, before)] == ["/own", None]
    assert {job["id"]: job["directory"] for job in alice.client().jobs()} == {own: "/own", before: None, after: None}
    assert daemon.client().overview()["jobs"][before]["command_line"] == "echo before"
    assert [alice.client().job(id).status()["workdir"] for id in (own, before)] == ["/own", None]
