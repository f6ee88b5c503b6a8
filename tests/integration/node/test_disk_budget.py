"""Real daemons on small disks: what stays, what goes and in which order, and who is told."""

import os
import shutil
import signal
import time
from contextlib import closing

import pytest

import gpulayer as gl
from gpulayer.core.disk.schedule import CHANGED_SECONDS
from gpulayer.node.disk.keeper import POLL_SECONDS
from tests.client.peers import port_of
from tests.fakes.webhook import Receiver
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.small_disks import MIB, events, has_files, leave_free, result, stalled_copy
from tests.integration.small_disks import small_disks as small_disks


def client_of(node, owner):
    token = node.call("POST", "/v1/tokens", {"role": "admin", "user": owner})["token"]
    return gl.connect(f"http://127.0.0.1:{port_of(node)}", token)


def disks_of(asked, name):
    return asked.client().node(name)["disks"]


def parts(node):
    disks = disks_of(node, node.name)
    return {part["name"]: (part["used_mib"], part["freeable_mib"]) for disk in disks for part in disk["parts"]}


def age(paths):
    for path in paths:
        os.utime(path, (time.time() - 3600,) * 2)


@pytest.mark.root
def test_caches_go_first_and_then_the_results_of_the_owner_who_holds_most(small_disks, tmp_path):
    """The node that removes them is not the leader."""
    leader, node = small_disks(2).all
    with closing(Receiver(200)) as receiver:
        leader.client().set_secret("URL", receiver.url)
        assert leader.cli("notification", "set", "ops", "--format", "slack", "--webhook-secret", "URL").returncode == 0
        (code := tmp_path / "code").mkdir()
        (code / "data").write_bytes(os.urandom(10 * MIB))
        ann, bob = client_of(leader, "ann"), client_of(leader, "bob")
        oldest = result(ann, "oldest", 24, node="n2", bundle=code)
        first, second = (result(bob, name, 25, node="n2") for name in ("first", "second"))
        age((node.data_dir / "chunks").iterdir())
        wait_for(lambda: parts(node).get("results") == (84, 84), what=lambda: parts(node))
        assert "results: stay while the disk has room" in leader.cli("job", "status", "first").stdout
        assert (
            'gpulayer_disk_freeable_bytes{disk="data",use="results"} 8' in node.request("GET", "/metrics")[1].decode()
        )

        leave_free(node, 19)
        wait_for(lambda: shutil.disk_usage(node.data_dir).free > 20 * MIB)
        assert ([has_files(node, each) for each in (oldest, first, second)], receiver.tried) == ([True] * 3, [])

        leave_free(node, 2)
        wait_for(lambda: not has_files(node, first))
        assert (has_files(node, oldest), has_files(node, second), os.listdir(node.data_dir / "chunks")) == (
            True,
            True,
            [],
        )
        assert b"n2 removed the results of first" in wait_for(lambda: receiver.tried)[0][1]
    assert first.status()["results"]["removed_sandboxes"] == 1
    assert "removed for lack of room" in leader.cli("job", "status", "first").stdout
    assert leader.output(first.id) == ["trained"]
    assert "removed" in leader.cli("job", "cp", "first:model", str(tmp_path / "copy")).stderr


@pytest.mark.full
def test_a_node_without_results_surveys_its_disk_without_the_leader(tmp_path):
    """A new leader would otherwise get a further link from every node."""
    hosts = Hosts(tmp_path, 2)
    try:
        leader, node = hosts.start().all

        def streams_opened():
            metrics = node.request("GET", "/metrics")[-1].decode()
            return [line for line in metrics.splitlines() if "links_bulk_out" in line]

        before = streams_opened()
        leader.batch(["sh", "-c", f"head -c {5 * MIB} /dev/zero > model; exec sleep 600"], node="n2")
        wait_for(lambda: any(part["name"] == "running" for disk in disks_of(leader, "n2") for part in disk["parts"]))
        assert streams_opened() == before != []
    finally:
        hosts.end()


@pytest.mark.full
def test_a_sandbox_becomes_a_result_also_if_the_leader_is_slow_to_learn_of_its_end(small_disks, tmp_path):
    leader, node = small_disks(2).all
    script = f"head -c {5 * MIB} /dev/zero > model; until [ -e {tmp_path}/end ]; do sleep 0.05; done"
    job = leader.client().submit(gl.batch(["sh", "-c", script], name="late", node="n2"))
    wait_for(lambda: (node.data_dir / "sandboxes" / f"{job.id}.0.1" / "work" / "model").exists())
    os.kill(leader.pid, signal.SIGSTOP)
    try:
        (tmp_path / "end").touch()
        # The node surveys its disk in this time, while the attempt is over but still assigned to it.
        time.sleep(CHANGED_SECONDS + POLL_SECONDS)
    finally:
        os.kill(leader.pid, signal.SIGCONT)
    wait_for(lambda: parts(node).get("results") == (5, 5), what=lambda: parts(node))


@pytest.mark.full
def test_an_unused_cache_of_a_job_goes_when_room_is_short_and_one_in_use_stays(small_disks):
    node = small_disks()[1]
    fill = f"head -c {20 * MIB} /dev/zero > $GPULAYER_CACHE/kernels; echo $GPULAYER_CACHE"
    jobs = node.batch(["sh", "-c", fill], cache="a"), node.batch(["sh", "-c", f"{fill}; exec sleep 600"], cache="b")
    unused, in_use = (wait_for(lambda job=job: node.output(job))[0] for job in jobs)
    wait_for(lambda: parts(node).get("caches", (0, 0))[1] == 20, what=lambda: parts(node))
    leave_free(node, 18)
    wait_for(lambda: not os.path.exists(unused))
    assert os.listdir(in_use) == ["kernels"]


@pytest.mark.root
def test_kept_results_stay_and_close_the_node_until_they_are_released(small_disks):
    node = small_disks()[1]
    ann = client_of(node, "ann")
    model, large = result(ann, "model", 30), result(ann, "large", 30)
    assert "kept until you run" in node.cli("job", "keep", "model").stderr
    with pytest.raises(gl.Refused, match=r"they take 30.* MiB, ann keeps 30.* MiB there, and the limit is 50"):
        large.keep()
    assert [each["name"] for each in node.client().prune()] == ["large"]
    assert "are kept" in node.cli("job", "prune", "model").stderr

    leave_free(node, 18)
    wait_for(lambda: shutil.disk_usage(node.data_dir).free > 47 * MIB)
    leave_free(node, 14)
    wait_for(lambda: node.client().node("n1")["conditions"] == ["disk_low"])
    # The leader reads its own node's conditions once a second.
    waiting = node.cli("submit", "--detach", "--begin", "+2s", "--", "true").stdout.strip()
    node.wait_job(waiting, lambda job: "only kept results" in (job["reason"] or {}).get("text", ""))
    assert (has_files(node, model), has_files(node, large), parts(node)["kept"]) == (True, False, (30, 0))
    assert [each["name"] for each in node.cli_json("job", "list", "--kept")] == ["model"]
    assert "job keep JOB --release" in node.cli("node", "status", "n1").stdout
    assert "kept 30" in node.cli("doctor").stdout

    model.keep(False)
    assert node.wait_ended(waiting)["state"] == "succeeded"
    assert (has_files(node, model), len(events(node, "results.removed"))) == (False, 2)


@pytest.mark.root
def test_a_replica_that_fills_the_disk_moves_and_takes_no_smaller_owners_result(small_disks):
    leader, node = small_disks(2).all
    small = result(client_of(leader, "ann"), "small", 20, node="n2")
    write = "while :; do head -c 2000000 /dev/zero >> cache; sleep 0.1; done"
    script = f'[ "$GPULAYER_NODE" = n2 ] && {write}; sleep 300'
    leave_free(node, 80)
    job = leader.submit(["sh", "-c", script], replicas=2, spread="any", port=False)
    first = leader.wait_job(job, lambda found: all(each["pid"] for each in found["replicas"]))["replicas"]
    (staying,) = (each for each in first if each["node"] == "n1")
    leader.wait_job(job, lambda found: {(e["node"], e["state"]) for e in found["replicas"]} == {("n1", "ready")})
    assert leader.replica(job, staying["index"])["pid"] == staying["pid"]
    assert has_files(node, small)


@pytest.mark.full
def test_a_running_job_gets_the_room_of_its_owners_old_results(small_disks):
    node = small_disks()[1]
    ann = client_of(node, "ann")
    old = result(ann, "old", 100)
    wait_for(lambda: "results" in parts(node))
    script = "for i in $(seq 60); do head -c 2000000 /dev/zero >> model || exit; sleep 0.15; done"
    assert ann.submit(gl.batch(["sh", "-c", script])).wait()["state"] == "succeeded"
    assert not has_files(node, old)


@pytest.mark.full
def test_results_that_outgrow_the_limit_are_released_with_an_event(small_disks, tmp_path):
    node = small_disks()[1]
    assert node.cli("policy", "set", "--max-kept", "5MiB").returncode == 0
    script = f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; head -c {6 * MIB} /dev/zero > model"
    job = node.client().submit(gl.batch(["sh", "-c", script]))
    assert job.keep()["results"]["kept"]
    (tmp_path / "go").touch()
    assert "the limit is 5.0 MiB" in wait_for(lambda: events(node, "results.over_limit"))[0]["text"]
    assert (job.status()["results"]["kept"], has_files(node, job)) == (False, True)


@pytest.mark.full
def test_a_shortage_of_inodes_takes_the_results_with_the_most_files(small_disks):
    node = small_disks(options="size=200m,nr_inodes=10000")[1]
    large = result(client_of(node, "ann"), "large", 100)
    many = client_of(node, "bob").submit(gl.batch(["sh", "-c", "seq 5000 | xargs touch"]))
    many.wait()
    for number in range(os.statvfs(node.data_dir).f_favail - 100):
        (node.data_dir / f"foreign-{number}").touch()
    wait_for(lambda: not has_files(node, many))
    assert has_files(node, large)
    assert "inodes" in events(node, "results.removed")[0]["text"]


@pytest.mark.full
def test_no_result_goes_without_a_leader(small_disks):
    hosts = small_disks(2)
    job = result(hosts[1].client(), "model", 30, node="n2")
    wait_for(lambda: "results" in parts(hosts[2]))
    hosts[1].kill9()
    leave_free(hosts[2], 5)
    wait_for(lambda: parts(hosts[2])["results"] == (30, 0))
    assert has_files(hosts[2], job)
    hosts[1].start()
    wait_for(lambda: not has_files(hosts[2], job))


@pytest.mark.full
def test_a_sole_voter_whose_disk_is_completely_full_frees_it(small_disks):
    node = small_disks()[1]
    job = result(node.client(), "model", 60)
    leave_free(node, 0)
    wait_for(lambda: not has_files(node, job))
    wait_for(lambda: shutil.disk_usage(node.data_dir).free > 21 * MIB)  # the files are renamed before their deletion
    wait_for(lambda: not node.client().node("n1")["conditions"])
    assert result(node.client(), "next", 1).status()["state"] == "succeeded"


@pytest.mark.full
def test_arriving_weights_take_the_room_of_results_and_an_upload_goes_with_an_event(small_disks, tmp_path):
    node = small_disks()[1]
    ann, bob = client_of(node, "ann"), client_of(node, "bob")
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "weights.bin").write_bytes(os.urandom(80 * MIB))
    small = result(bob, "small", 20)
    result(ann, "tuned", 0, weights=[str(tmp_path / "first")])
    age(node.data_dir.glob("weights/sets/*.json"))
    assert result(bob, "next", 0, weights=[str(tmp_path / "second")]).status()["state"] == "succeeded"
    (event,) = events(node, "results.removed")
    assert ("that ann had uploaded" in event["text"], "first" in event["text"]) == (True, False)
    assert has_files(node, small)


@pytest.mark.full
def test_the_sandboxes_of_a_forgotten_job_expire_with_an_event(daemon):
    job = result(daemon.client(), "old", 0)
    daemon.wait_nothing_left()
    daemon.client().prune()
    daemon.stop()
    sandbox = daemon.data_dir / "sandboxes" / f"{job.id}.0.1"
    shutil.rmtree(sandbox / "runs")
    os.utime(sandbox, (time.time() - 8 * 86400,) * 2)
    daemon.start()
    wait_for(lambda: not sandbox.exists())
    assert "the results of old" in events(daemon, "results.expired")[0]["text"]


@pytest.mark.full
def test_a_fresh_result_stays_until_the_shortage_is_urgent_and_an_input_even_then(small_disks):
    node = small_disks()[1]
    ann = client_of(node, "ann")
    needed, scratch = result(ann, "prepare", 20), result(ann, "scratch", 20)
    ann.submit_document(gl.batch(["true"], after="prepare:model", labels={"nowhere": "1"}))
    leave_free(node, 17)
    wait_for(lambda: [each["free_mib"] for each in node.client().node("n1")["disks"]] == [17])
    assert has_files(node, scratch)
    leave_free(node, 13)
    wait_for(lambda: not has_files(node, scratch))
    assert has_files(node, needed)


@pytest.mark.full
def test_a_result_stays_while_it_is_being_copied_or_if_its_removal_would_free_nothing(small_disks):
    node = small_disks()[1]
    ann = client_of(node, "ann")
    copied, linked, emptied, last = (result(ann, name, 20) for name in ("copied", "linked", "emptied", "last"))
    wait_for(lambda: parts(node).get("results") == (80, 80))
    work = {each: node.data_dir / "sandboxes" / f"{each.id}.0.1" / "work" for each in (linked, emptied)}
    os.link(work[linked] / "model", node.data_dir / "elsewhere")
    (work[emptied] / "model").unlink()
    with stalled_copy(node, copied):
        leave_free(node, 13)
        wait_for(lambda: not has_files(node, last))
    assert [has_files(node, each) for each in (copied, linked, emptied)] == [True] * 3


@pytest.mark.full
def test_a_checkpoints_copy_takes_no_result_of_an_owner_who_holds_less(small_disks):
    leader, node = small_disks(2).all
    small = result(client_of(leader, "ann"), "small", 25, node="n2")
    leave_free(node, 50)
    script = f"head -c {45 * MIB} /dev/zero > ck/state; sleep 300"
    job = client_of(leader, "bob").submit(
        gl.batch(["sh", "-c", script], node="n1", checkpoint="ck", checkpoint_every_seconds=1)
    )
    wait_for(lambda: any("has not been copied" in each["text"] for each in leader.log_lines(job.id)))
    assert has_files(node, small)


@pytest.mark.full
def test_the_files_of_local_runs_count_as_results_and_go_only_for_a_shortage(small_disks):
    (node,) = small_disks(1).all
    root = node.data_dir / "local-results"
    for name, days in (("old-0000000a", 60), ("newer-0000000b", 30), ("renamed-by-hand", 90)):
        (root / name / "0").mkdir(parents=True)
        (root / name / "0" / "model").write_bytes(bytes(25 * MIB))
        os.utime(root / name, (time.time() - days * 86400,) * 2)
    result(node.client(), "causes-a-survey", 0)
    wait_for(lambda: parts(node).get("results") == (50, 50), what=lambda: parts(node))

    leave_free(node, 2)
    wait_for((root / ".old-0000000a.removed").exists)
    assert sorted(path.name for path in root.glob("[!.]*")) == ["newer-0000000b", "renamed-by-hand"]
    assert "the local run old-0000000a" in events(node, "results.removed")[0]["text"]
