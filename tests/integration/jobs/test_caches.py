"""A job's cache outlives its sandbox, is never shared with another owner or a concurrent run, and heals itself."""

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import Daemon, wait_for
from tests.integration.programs import sh
from tests.integration.traffic import SERVER

# Prints how many runs have used this cache.
COUNT = 'echo >> "$GPULAYER_CACHE/runs"; wc -l < "$GPULAYER_CACHE/runs"'


def runs_seen(daemon, script=COUNT, **spec):
    daemon.wait_ended(job := daemon.batch(sh(script), **spec))
    return int(daemon.output(job)[-1])


@pytest.mark.shared_daemon
def test_a_cache_lasts_for_the_same_name_build_and_gpus_until_a_run_fails(daemon):
    assert [runs_seen(daemon, cache="a") for _ in range(2)] == [1, 2]
    unlike = [{"cache": "b"}, {"cache": "a", "gpus": 1}, {"cache": "a", "gpus": 2}, {"cache": "a", "setup": "true"}]
    assert [runs_seen(daemon, **each) for each in unlike] == [1, 1, 1, 1]
    assert runs_seen(daemon, f"{COUNT}; exit 1", cache="a") == 3
    daemon.wait_ended(job := daemon.batch(sh(COUNT), cache="a"))
    assert daemon.output(job)[-1] == "1"

    script = "echo $GPULAYER_CACHE $TORCHINDUCTOR_CACHE_DIR $TRITON_CACHE_DIR"
    daemon.wait_ended(job := daemon.batch(sh(script), cache="a", env={"TRITON_CACHE_DIR": "/own"}))
    cache, *others = daemon.output(job)[-1].split()
    assert others == [f"{cache}/inductor", "/own"]
    daemon.wait_ended(job := daemon.batch(sh(f"{script} nothing")))
    assert daemon.output(job) == ["nothing"]


@pytest.mark.shared_daemon
def test_two_runs_at_once_never_share_a_cache_and_a_cancelled_one_keeps_it(daemon):
    def start_two():
        jobs = [daemon.batch(sh(f"{COUNT}; exec sleep 600"), cache="pair") for _ in range(2)]
        counts = [wait_for(lambda job=job: daemon.output(job))[0] for job in jobs]
        for job in jobs:
            daemon.cancel(job)
            daemon.wait_ended(job)
        return counts

    assert (start_two(), start_two()) == (["1", "1"], ["2", "2"])


@pytest.mark.shared_daemon
@pytest.mark.parametrize("effect", ["exit 1", "exec sleep 600"], ids=["crashes", "hangs"])
def test_a_damaged_cache_spoils_one_start(daemon, effect):
    script = f'{COUNT}; test -e "$GPULAYER_CACHE/damaged" && {effect}; touch "$GPULAYER_CACHE/damaged"; exec "$@"'
    command, name = [*sh(script), "sh", *SERVER], effect[:4]
    daemon.wait_ready(first := daemon.submit(command, cache=name))
    daemon.cancel(first)
    daemon.wait_ended(first)
    second = daemon.submit(command, cache=name)
    assert wait_for(lambda: daemon.output(second))[0] == "2"
    if effect != "exit 1":
        daemon.call("POST", f"/v1/jobs/{second}/restart")
    daemon.wait_ready(second)
    assert [line for line in daemon.output(second) if line.isdigit()] == ["2", "1"]


@pytest.mark.shared_daemon
def test_a_service_that_is_cancelled_while_it_loads_keeps_the_cache_but_not_twice_in_a_row(daemon):
    def cancel_while_loading():
        job = daemon.submit(sh(f"{COUNT}; exec sleep 600"), cache="loading")
        count = wait_for(lambda: [line for line in daemon.output(job) if line.isdigit()])[0]
        daemon.cancel(job)
        daemon.wait_ended(job)
        return count

    assert [cancel_while_loading() for _ in range(3)] == ["1", "2", "1"]


@pytest.mark.shared_daemon
@pytest.mark.parametrize("replacement", ["touch", "ln -s gone", 'ln -s "$PWD"'])
def test_a_cache_that_its_job_has_replaced_starts_empty(daemon, replacement):
    name = f"replaced-{len(replacement)}"
    script = f'{COUNT}; echo > runs; rm -r "$GPULAYER_CACHE"; {replacement} "$GPULAYER_CACHE"'
    assert [runs_seen(daemon, script, cache=name), runs_seen(daemon, cache=name)] == [1, 1]


@pytest.mark.full
def test_a_run_without_a_daemon_leaves_the_compilers_their_own_caches(make_daemon):
    script = 'test -d "$GPULAYER_CACHE" && echo "${TRITON_CACHE_DIR-at home}"'
    done = make_daemon().cli("submit", "--target", "local", "--cache", "a", "--", *sh(script))
    assert done.stdout == "at home\n", done.stderr


@pytest.mark.root
def test_each_account_has_its_own_cache_also_without_a_home():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        for name in ("alice", "bob"):
            accounts.add(name, has_home=False)
        daemon = Daemon(home / "node", command=accounts.command(), env={"PATH": "/usr/bin:/bin"})
        try:
            daemon.start()
            alice, bob = UserOf(daemon, "alice"), UserOf(daemon, "bob")
            assert [user.run(COUNT, cache="same")[-1] for user in (alice, bob, alice)] == ["1", "1", "2"]
            (of_alice,) = alice.run("echo $GPULAYER_CACHE", cache="same")
            assert bob.run(f"test -e {of_alice} || echo hidden", cache="same") == ["hidden"]
        finally:
            daemon.end()
