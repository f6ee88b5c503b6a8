"""Jobs write their scores to $GPULAYER_RESULT, and a person compares them."""

import csv
import io
import shutil

import pytest

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.team import Colleague

pytestmark = pytest.mark.shared_daemon


def reports(daemon, name, text, then="true", **options):
    command = ["sh", "-c", f'printf %s "$0" > $GPULAYER_RESULT; {then}', text]
    return daemon.client().submit(gl.batch(command, name=name, **options))


def test_jobs_and_tasks_are_ranked_in_either_direction_and_exported(daemon):
    script = 'echo "{\\"val\\": {\\"loss\\": $GPULAYER_INDEX}}" > $GPULAYER_RESULT'
    ended = [
        daemon.batch(["sh", "-c", script], name="r-sweep", completions=2, gpus=1),
        reports(daemon, "r-tiny", '{"val": {"loss": 1e-12}, "name": "=1+1"}', gpus=1).id,
        reports(daemon, "r-nan", '{"val": {"loss": NaN}, "step": 7}').id,
    ]
    live = reports(daemon, "r-live", '{"val.loss": 0.5}', "sleep 600")
    assert {daemon.wait_ended(job)["state"] for job in ended} == {"succeeded"}
    wait_for(live.result)

    table = daemon.cli("job", "list", "--all", "--sort", "val.loss", "r-*").stdout
    names = [line.split()[1] for line in table.splitlines()[1:6]]
    assert names == ["r-sweep.0", "r-tiny", "r-live", "r-sweep.1", "r-nan"]
    assert "has NaN" in table.splitlines()[6]
    exported = daemon.cli("job", "list", "--all", "--sort", "val.loss", "--descending", "--csv", "r-*").stdout
    rows = list(csv.DictReader(io.StringIO(exported)))
    assert [row["result.val.loss"] for row in rows] == ["1", "0.5", "1e-12", "0", ""]
    assert (rows[2]["name"], rows[2]["result.name"], rows[4]["result.step"]) == ("r-tiny", "'=1+1", "7")
    assert [float(row["gpu_hours"]) > 0 for row in rows] == [True, False, True, True, False]
    assert 'result so far: {"val.loss": 0.5}' in daemon.cli("job", "status", "r-live").stdout
    assert daemon.client().job("r-sweep").result(1) == {"val": {"loss": 1}}
    with pytest.raises(gl.NotFound) as error:
        daemon.client().results("val_loss")
    assert "val.loss" in error.value.hint


def test_a_bad_result_is_a_warning(daemon, tmp_path):
    (tmp_path / "private").write_text('{"password": 1}')
    jobs = {
        "not valid JSON": reports(daemon, "broken", '{"loss": '),
        "larger than 4 KiB": reports(daemon, "large", "{}" + " " * 4095),
        "not a regular": reports(daemon, "link", "", f"ln -sf {tmp_path}/private $GPULAYER_RESULT"),
        "a regular file": reports(daemon, "pipe", "", "rm $GPULAYER_RESULT; mkfifo $GPULAYER_RESULT"),
    }
    for problem, job in jobs.items():
        status = job.wait()
        assert (status["state"], status["result"], status["warning_codes"]) == ("succeeded", None, ["bad_result"])
        assert problem in status["warnings"][0]["text"]


def test_a_result_is_as_private_as_the_output_and_outlasts_its_sandbox(daemon):
    job = reports(daemon, "mine", '{"score": 424242}')
    shutil.rmtree(f"{job.wait()['replicas'][0]['sandbox']}/result")
    bob = Colleague(daemon, "bob", "user").client
    assert "424242" not in str((bob.job(job.id).status(), bob.results(), bob.jobs("all"), list(bob.events())))
    assert Colleague(daemon, "monitor", "read").client.job(job.id).result() == {"score": 424242}


def test_a_sweep_with_more_results_than_the_state_keeps_is_ranked_whole_or_says_so(daemon):
    # JSON is stored with its numbers written out, so each of these takes 15 kB.
    script = f'echo "{{\\"n\\": $GPULAYER_INDEX, \\"pad\\": [{"1e15," * 800}0]}}" > $GPULAYER_RESULT'
    job = daemon.batch(["sh", "-c", script], name="wide", completions=20, parallelism=4)
    daemon.wait_ended(job)
    assert [row["result"]["n"] for row in daemon.client().results("n", names="wide")] == list(range(20))

    daemon.wait_nothing_left()
    for sandbox in daemon.data_dir.glob(f"sandboxes/{job}.*"):
        shutil.rmtree(sandbox)
    listed = daemon.cli("job", "list", "--all", "--sort", "n", "wide")
    assert listed.returncode == 3
    assert "lacks the results of 3 tasks" in listed.stderr


def test_a_ranking_takes_one_directory_and_names_the_training_that_was_scored(daemon, tmp_path):
    for name in ("gpt", "gpt-2"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("gpt")
    train = daemon.batch(["true"], name="d-train", workdir=str(tmp_path / "gpt"))
    result = '{"f1": 1, "size": "7b", "tied": false}'
    reports(daemon, "d-eval", result, workdir=str(tmp_path / "gpt"), after=train).wait()
    reports(daemon, "d-other", '{"f1": 0}', workdir=str(tmp_path / "gpt-2")).wait()

    ranking = ("job", "list", "--all", "--sort", "f1", "--directory", str(tmp_path / "link"))
    heading, first, second = (line.split() for line in daemon.cli(*ranking).stdout.splitlines())
    assert (first[1], first[heading.index("AFTER")], second[1]) == ("d-eval", "d-train", "d-train")
    row = next(csv.DictReader(io.StringIO(daemon.cli(*ranking, "--csv").stdout)))
    assert [row[key] for key in ("after", "after_ids", "result.size", "result.tied")] == [
        "d-train",
        train,
        "7b",
        "false",
    ]
    # Whether a job works in a directory is as private as its command.
    assert Colleague(daemon, "carol", "user").client.jobs("all", directory=tmp_path) == []


@pytest.mark.full
def test_the_task_whose_weights_were_scored_is_named(daemon):
    daemon.wait_ended(daemon.batch(["sh", "-c", "mkdir out; echo w > out/w"], name="w-grid", completions=2))
    reports(daemon, "w-eval", '{"f1": 1}', weights="w-grid.1:out").wait()
    assert " w-grid.1 " in daemon.cli("job", "list", "--all", "--sort", "f1", "w-eval").stdout
