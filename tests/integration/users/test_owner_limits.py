"""An owner's limits, through every way to set and show them, on a real daemon."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import gpulayer as gl
from gpulayer.cli.scheduling.limit_options import limit_of
from tests.integration.commands import as_user, run

pytestmark = pytest.mark.shared_daemon


def apply(daemon, text, *options):
    (file := daemon.home / "limits.toml").write_text(text)
    return daemon.cli("apply", str(file), *options)


def test_every_way_to_set_an_owners_gpus_shows_the_same_value(daemon):
    client = daemon.client()

    def shown():
        (quota,) = (each["max_gpus"] for each in client.quotas() if each["owner"] == "ann")
        (of_token,) = (each["max_gpus"] for each in client.tokens() if each["user"] == "ann")
        return {quota, of_token, client.policy()["owners"]["ann"]["max_gpus"]}

    client.create_token("user", user="ann", max_gpus=1)
    assert shown() == {1}
    client.set_quota("ann", 2)
    assert shown() == {2}
    assert "limits of owner ann: max-gpus 2.5" in run(daemon, "policy", "set", "--owner", "ann", "--max-gpus", "2.5")
    assert shown() == {2.5}
    assert apply(daemon, "[limits.ann]\nmax-cpus = 8").returncode == 0
    assert shown() == {2.5}
    assert apply(daemon, "[policy]\nmax-gpus = 6\n[limits.ann]\nmax-gpus = 3").returncode == 0
    assert shown() == {3}

    both = apply(daemon, "[quotas]\nann = 1\n[limits.ann]\nmax-gpus = 3")
    assert both.returncode != 0
    assert "quotas.ann sets the same limit" in both.stderr
    assert apply(daemon, "[policy]\nmax-gpus = 6\n[limits.ann]\nmax-cpus = 8").returncode == 0
    policy = client.policy()
    assert (policy["limits"], policy["owners"]) == ({"max_gpus": 6}, {"ann": {"max_cpus": 8}})
    assert [each["max_gpus"] for each in client.tokens() if each["user"] == "ann"] == [6]
    client.set_policy(limits={"max_gpus": None})
    run(daemon, "policy", "set", "--owner", "ann", "--max-cpus", "default")


@pytest.mark.parametrize("value", ["many", "nan", "-2", "1e9"])
def test_max_gpus_must_be_a_number_of_gpus(value):

    with pytest.raises(gl.InvalidRequest, match=r"max-gpus: .* is not"):
        limit_of("max-gpus", value)


def test_only_work_that_has_to_wait_counts_against_max_queued_jobs(daemon):
    """A file of 5 services that all fit was refused for ever under a limit of 3, as "3 are queued"."""

    def services(prefix, more=""):
        return "".join(f'[services.{prefix}{n}]\ncommand = ["sleep", "300"]\nport = false\n{more}' for n in range(5))

    def is_accepted(**spec):
        status, _ = daemon.request("POST", "/v1/jobs", {"command": ["true"], "kind": "batch", **spec})
        return {201: True, 409: False}[status]

    client = daemon.client()
    client.set_policy(limits={"max_queued_jobs": 3})
    fitting = apply(daemon, services("fits"))
    assert fitting.returncode == 0, fitting.stderr
    waiting = apply(daemon, services("waits", 'labels = { nowhere = "1" }\n'))
    assert "--max-queued-jobs 4" in " ".join(waiting.stderr.split())
    assert len(client.jobs()) == 5

    with ThreadPoolExecutor(10) as threads:
        assert sum(threads.map(lambda _: is_accepted(), range(10))) == 10
        assert sum(threads.map(lambda _: is_accepted(labels={"nowhere": "1"}), range(30))) == 3
    client.set_policy(limits={"max_queued_jobs": None})


def test_a_user_without_gpus_cannot_take_every_cpu_or_the_highest_priority(daemon):
    run(daemon, "policy", "set", "--max-priority", "40", "--max-cpus", "0.5", "--max-timeout", "1h")
    shown = run(daemon, "policy", "set", "--owner", "bob", "--max-priority", "unlimited")
    assert shown.splitlines()[2:] == [
        "limits of everyone: max-priority 40, max-timeout 1h, max-cpus 0.5",
        "limits of owner bob: max-priority unlimited",
    ]
    alice, bob = as_user(daemon, "alice"), as_user(daemon, "bob")
    urgent = gl.batch(["true"], name="train", priority=100, labels={"nowhere": "1"})
    for ask in (alice.submit, alice.dry_run):
        with pytest.raises(gl.Refused, match="priority: 100 exceeds the limit of 40 for alice"):
            ask(urgent)
    own = [
        bob.submit_document(urgent),
        alice.submit_document(gl.batch(["true"], name="train", labels={"nowhere": "1"})),
    ]
    assert [each.job("train").id for each in (bob, alice)] == [each["id"] for each in own]
    last = [daemon.batch(["sleep", "300"], cpus=0.25) for _ in range(3)][-1]
    daemon.wait_job(last, lambda found: "the CPU limit of" in (found["reason"] or {}).get("text", ""))
    daemon.client().set_policy(limits=dict.fromkeys(("max_priority", "max_cpus", "max_timeout_seconds")))
    daemon.wait_replica(last, lambda each: each["pid"])
