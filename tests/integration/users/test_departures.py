"""When a person, a key or a host goes, the commands say what has really ended."""

import pytest

import gpulayer as gl


def login(daemon, name, role="submit", **options):
    return gl.connect(daemon.url, daemon.client().create_token(role, user=name, **options)["token"])


@pytest.mark.shared_daemon
def test_the_removal_of_an_admin_names_the_tokens_that_she_may_have_made(daemon):
    login(daemon, "carol", "user")
    carol = login(daemon, "carol", "admin", lasts_seconds=3600)
    carol.set_secret("HF_TOKEN", "hers")
    spare = carol.create_token("admin")
    assert "the role admin of carol ends" in daemon.cli("cluster", "people").stderr
    assert spare["id"] in daemon.cli("cluster", "remove-person", "carol").stderr
    assert "secrets" in daemon.cli("token", "create", "--role", "user", "--user", "carol").stderr
    assert spare["id"] not in daemon.cli("cluster", "remove-person", "carol").stderr


@pytest.mark.shared_daemon
def test_a_leaked_key_in_place_of_its_id_is_neither_repeated_nor_called_unknown(daemon):
    key = daemon.client().create_token("invoke")
    done = daemon.cli("token", "revoke", key["token"])
    assert (done.returncode, "nothing was revoked" in done.stderr, key["token"] in done.stderr) == (4, True, False)


@pytest.mark.shared_daemon
def test_an_admin_learns_whose_results_a_shared_name_means(daemon):
    for name in ("alice", "bob"):
        login(daemon, name).submit(gl.batch(["sh", "-c", f"echo {name} > out"], name="train")).wait()
    assert daemon.cli("job", "keep", "train").returncode == 2
    copied = daemon.cli("job", "cp", "train:out", "-")
    assert (copied.stdout, "of bob" in copied.stderr) == ("bob\n", True)


def test_results_on_a_host_that_has_left_are_not_promised(cluster):
    hosts = cluster(2)
    leader = hosts[1]
    leader.wait_ended(leader.batch(["sh", "-c", "echo 1 > out"], name="train", node="n2"))
    assert "no longer in the cluster" not in leader.cli("job", "status", "train").stdout
    assert hosts[2].cli("leave").returncode == 0
    assert "no longer in the cluster" in leader.cli("job", "keep", "train").stderr
    assert "no longer in the cluster" in leader.cli("job", "status", "train").stdout
