"""`job prune` says whose jobs it removes and where their files are, and with --free deletes those."""

import pytest

import gpulayer as gl
from tests.accounts import UserOf
from tests.integration.daemon import wait_for
from tests.integration.small_disks import MIB, has_files, result, stalled_copy


def colleague(node, name):
    return gl.connect(node.url, node.call("POST", "/v1/tokens", {"role": "submit", "user": name})["token"])


def work_of(node, job):
    return node.data_dir / "sandboxes" / f"{job.id}.0.1" / "work"


def test_prune_names_owners_and_files_and_free_deletes_only_my_own(daemon, tmp_path):
    """It used to free no space, and to remove colleagues' jobs without a word."""
    client, bob = daemon.client(), colleague(daemon, "bob")
    earlier, bobs_earlier = result(client, "earlier", 1), result(bob, "theirs", 1)
    done = daemon.cli("job", "prune")
    assert done.stdout == f"{earlier.id} earlier\n{bobs_earlier.id} theirs\n"
    assert "1 of bob" in done.stderr
    assert f"{daemon.data_dir}/sandboxes on n1" in done.stderr

    mine, bobs = result(client, "mine", 1), result(bob, "train", 1)
    in_place = result(client, "in-place", 1, workdir=str(tmp_path))
    assert len(client.prune(free=True, dry_run=True)) == 3
    assert UserOf(daemon, "bob").client().prune(free=True) == []  # those jobs had more rights than a user
    assert "--owner bob" in daemon.cli("job", "prune", "--free", "train").stderr
    jobs = earlier, mine, in_place, bobs_earlier, bobs
    assert all(has_files(daemon, job) for job in jobs)

    pruned = {job["name"]: job["files"] for job in daemon.cli_json("job", "prune", "--free")}
    assert (pruned["mine"][0]["bytes"], pruned["mine"][0]["freed_bytes"] // MIB) == (0, 1)
    assert [has_files(daemon, job) for job in jobs] == [False, False, False, True, True]
    assert (tmp_path / "model").exists()
    assert [job["name"] for job in client.jobs("all")] == ["train"]

    assert daemon.cli("job", "prune", "--free", bobs.id).returncode == 0
    assert [has_files(daemon, job) for job in (bobs_earlier, bobs)] == [True, False]
    assert daemon.cli("job", "prune", "--free", "--owner", "bob").returncode == 0
    assert not has_files(daemon, bobs_earlier)


def test_the_command_that_a_removal_prints_frees_the_files_of_that_class_only(daemon):
    def workplace(owner):
        slow_to_stop = ["sh", "-c", "echo thesis > model; trap 'sleep 2; exit' TERM; sleep 600 & wait"]
        job = colleague(daemon, owner).submit(gl.service(slow_to_stop, name=f"work-{owner}", stateful=True))
        wait_for(lambda: has_files(daemon, job))
        return job

    anns, bobs, cys = map(workplace, ("ann", "bob", "cy"))
    kept = result(colleague(daemon, "ann"), "paper", 0)
    kept.keep()
    cys.cancel()
    daemon.cli("cluster", "remove-person", "ann")
    assert "work-ann" in daemon.cli("job", "prune", "--free", "--owner", "ann").stderr
    assert "anne has no ended job" in daemon.cli("job", "prune", "--free", "--owner", "anne").stderr

    (daemon.home / "class.txt").write_text("Email\nann\nbob\n")
    removal = daemon.cli("cluster", "remove-person", "@class.txt", "--cancel-jobs")
    done = daemon.cli(*removal.stderr.rpartition("gpulayer ")[2].split())

    assert (done.returncode, done.stdout) == (0, f"{anns.id} work-ann\n{bobs.id} work-bob\n"), done.stderr
    assert "paper" in done.stderr
    assert "stays until" in daemon.cli("job", "prune", "--free", "--owner", "cy").stderr
    assert daemon.cli_json("job", "prune", "--free", "--owner", "@class.txt") == []
    assert [has_files(daemon, job) for job in (anns, bobs, cys, kept)] == [False, False, True, True]


def test_a_list_of_owners_takes_only_removed_people_and_names_the_others(daemon):
    anns, bobs = (result(colleague(daemon, name), "thesis", 0) for name in ("ann", "bob"))
    daemon.cli("cluster", "remove-person", "ann")
    done = daemon.cli("job", "prune", "--free", "--owner", "ann,bob")
    assert (done.returncode, "not been removed: bob" in done.stderr) == (1, True), done.stderr
    assert [has_files(daemon, job) for job in (anns, bobs)] == [False, True]


@pytest.mark.full
@pytest.mark.parametrize(("ended", "pruned"), [("ann,bob", "ann,bob"), ("ann", "ann,bob,cy")])
def test_the_printed_command_spares_a_student_who_outlasts_most_of_her_class(daemon, ended, pruned):
    for name in ("ann", "bob", "cy"):
        result(colleague(daemon, name), "thesis", 0)
    daemon.cli("cluster", "end-date", "ann,bob,cy", "+30d")
    daemon.cli("cluster", "end-date", ended, "+2s")
    wait_for(lambda: all(daemon.client().person(name)["state"] == "ended" for name in ended.split(",")))

    printed = daemon.cli("cluster", "remove-person", "ann,bob,cy", "--cancel-jobs").stderr
    assert printed.endswith(f"gpulayer job prune --free --owner {pruned}\n")
    assert ("warning: cy still had access" in printed) == ("cy" not in pruned)


@pytest.mark.full
def test_free_spares_what_another_job_needs(daemon):
    client = daemon.client()
    source, named, entered, kept, unneeded = (result(client, name, 0) for name in "abcde")
    kept.keep()
    reused = result(client, "reused", 0, reuse="key")
    result(client, "inside", 0, workdir=str(work_of(daemon, entered)))
    stopped = client.submit(gl.batch(["sh", "-c", "mkdir -p saves; echo 1 > saves/1; exit 1"], checkpoint="saves"))
    stopped.wait()
    client.cordon("n1")
    client.submit(gl.batch(["true"], after="a:model"))
    client.submit(gl.batch(["cat", f"{work_of(daemon, named)}/model"], reuse="key"))
    stopped.rerun(resume=True)

    assert [job["id"] for job in client.prune(free=True)] == [unneeded.id]
    with pytest.raises(gl.Refused, match="needs the files"):
        client.prune(source, free=True)
    client.prune([named, reused])
    assert client.prune(free=True) == []
    assert all(has_files(daemon, job) for job in (source, named, entered, kept, reused, stopped))


@pytest.mark.full
def test_the_filters_also_apply_to_jobs_that_were_pruned_before_a_restart(daemon):
    job, other = result(daemon.client(), "train", 0), result(daemon.client(), "other", 0)
    daemon.client().prune()
    client = daemon.restart9().client()
    assert client.prune(free=True, state="failed") == client.prune(free=True, older_than=3600) == []
    assert client.prune([], free=True) == []
    client.prune("train", free=True)
    assert (has_files(daemon, job), has_files(daemon, other)) == (False, True)


@pytest.mark.full
def test_free_spares_a_result_while_it_is_being_copied(daemon):
    job = result(daemon.client(), "train", 20)
    with stalled_copy(daemon, job):
        assert daemon.cli("job", "prune", "--free", "train").returncode == 1
    assert has_files(daemon, job)
    wait_for(lambda: daemon.cli("job", "prune", "--free", "train").returncode == 0)
    assert not has_files(daemon, job)


@pytest.mark.full
def test_free_reaches_other_nodes_and_names_one_that_is_down(cluster):
    leader, node = cluster(2).all
    client = leader.client()
    sweep = result(client, "sweep", 1, node="n2", completions=3, checkpoint="saves")
    result(client, "there", 0, node="n2")
    result(client, "here", 0, node="n1")
    ((files,),) = (job["files"] for job in node.client().prune(sweep, free=True))
    assert (files["node"], files["bytes"], files["freed_bytes"] // MIB) == ("n2", 0, 3)
    assert not list(node.data_dir.glob(f"sandboxes/{sweep.id}*"))

    node.kill9()
    assert leader.cli("job", "prune", "--free", "here").returncode == 0
    done = leader.cli("job", "prune", "--free")
    assert (done.returncode, "n2" in done.stderr) == (1, True)


def test_freeing_the_failed_jobs_spares_the_results_of_those_that_stay(daemon):
    client = daemon.client()
    sweep = client.submit(
        gl.batch(["sh", "-c", f"test $GPULAYER_INDEX = 0 || ! mkdir {daemon.home}/once"], completions=2)
    )
    assert sweep.wait()["state"] == "failed"
    assert sweep.rerun(failed=True).wait()["state"] == "succeeded"
    result(client, "good", 0, reuse="key")
    client.submit(gl.batch(["false"], reuse="key")).wait()
    assert client.prune(state="failed", free=True) == []
    assert len(client.prune(free=True)) == 4
