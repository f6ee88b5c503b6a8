"""A job from `submit` waits for one task of an array, or repeats one task, or gets another command."""

import pytest

import gpulayer as gl

pytestmark = pytest.mark.shared_daemon


def test_a_task_is_followed_and_repeated_while_its_array_still_runs(daemon, tmp_path):
    script = (
        f"until test -e {tmp_path}/$GPULAYER_INDEX; do sleep 0.05; done; echo $GPULAYER_INDEX/$GPULAYER_COMPLETIONS"
    )
    with daemon.client() as client:
        grid = client.submit(gl.batch(["sh", "-c", script], name="grid", completions=3, parallelism=3))
        follower = client.submit(gl.batch(["true"], after="grid.1"))
        other = client.submit(gl.batch(["true"], after="grid.2"))
        assert follower.spec()["after"] == [f"{grid.id}.1"]
        assert "grid.1 " in follower.status()["reason"]["text"]
        with pytest.raises(gl.Refused, match=r"grid\.1 has not ended"):
            grid.rerun(task=1)

        (tmp_path / "1").touch()
        assert follower.wait()["state"] == "succeeded"
        assert follower.rerun().wait()["state"] == "succeeded"
        again = grid.rerun(task=1)
        assert (again.name, again.wait()["state"]) == ("grid-task1", "succeeded")
        assert daemon.output(again.id) == ["1/3"]
        assert again.rerun_document()["tasks"] == 1
        assert client.job("grid").id == grid.id
        assert other.status()["state"] == "waiting"
        grid.cancel(wait=True)
        assert other.wait()["reason"]["code"] == "dependency_failed"


def test_a_new_command_gets_a_new_name_and_no_later_job_takes_it_for_the_original(daemon):
    with daemon.client() as client:
        train = client.submit(gl.batch(["true"], name="train", env={"LR": "1"}, reuse="mine"))
        score = client.submit(gl.batch(["true"], name="train-score", after=train))
        score.wait()
        assert daemon.cli("job", "rerun", "train", "train-score").returncode == 2
        assert daemon.cli("job", "rerun", "train", "--", "sh", "-c", "echo $LR $0", "--json").stdout == "1 --json\n"
        assert client.job("train-rerun").spec()["reuse"] is None
        assert client.job("train-rerun").rerun(command=["true"]).name == "train-rerun-2"
        assert score.rerun().spec()["after"] == [train.id]


def test_what_cannot_be_followed_or_repeated_is_refused(daemon, tmp_path):
    with daemon.client() as client:
        single = client.submit(gl.batch(["true"], name="single", workdir=tmp_path))
        pair = client.submit(gl.batch(["sh", "-c", "exit $GPULAYER_INDEX"], name="pair", completions=2))
        single.wait()
        pair.wait()
        for after, text in (("single.0", "not an array"), ("pair.2", "no task 2"), ("pair.0:out", "without a path")):
            with pytest.raises(gl.GpulayerError, match=text):
                client.submit(gl.batch(["true"], after=after))
        for job, options, text in (
            (single, {"task": 0}, "not an array"),
            (pair, {"task": 2}, "no task 2"),
            (pair, {"task": 1, "failed": True}, "selects the tasks"),
            (single, {"command": ["true"], "resume": True}, "neither a task nor a command"),
            (single, {"command": []}, "command"),
            (single, {"command": ["a\0"]}, "NUL"),
        ):
            with pytest.raises(gl.GpulayerError, match=text):
                job.rerun(**options)
        assert "may overwrite its results" in single.rerun_document(command=["true"])["notes"][-1]

        # Task 0 stays with the first run, after a rerun of the failed ones.
        pair.rerun(failed=True).wait()
        assert client.submit(gl.batch(["true"], after="pair.0")).wait()["state"] == "succeeded"
        assert client.job("pair").rerun(task=0).wait()["state"] == "succeeded"
        assert client.job("pair").rerun(failed=True, command=["true"]).wait()["state"] == "succeeded"
