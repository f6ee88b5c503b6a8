"""The records of a job's files: no data changes silently, and no task's name is given to another task's file."""

import json
import os

import pytest

from tests.integration.run.repository import blocker, commit, ended, ended_anyway, write

pytestmark = pytest.mark.shared_daemon

ONE_BY_ONE = "--completions", "3", "--parallelism", "1"
AT_ONCE = "--completions", "2", "--parallelism", "2"
SAVE = "mkdir -p out; echo task $GPULAYER_INDEX > out/model.pt"
# Each task waits until all have saved, so nobody can tell whose file is left.
TOGETHER = "; touch saved-$GPULAYER_INDEX; until test -e saved-0 -a -e saved-1; do sleep 0.05; done"


def finished(project, *arguments):
    return ended_anyway(project, project.queue("--gpus", "0", *arguments))[0]


def warnings_of(status):
    return {each["code"]: each["text"] for each in status["warnings"]}


def with_data(project):
    settings = '[tool.gpulayer]\nlinks = ["data", "saves"]\n'
    commit(project.directory, {"pyproject.toml": settings, ".gitignore": "data/\nsaves/\nout/\ngo\n"})
    write(project.directory, {"data/train.txt": "first\n", "saves/old/adapter.bin": "old\n"})


def test_a_file_that_another_task_has_replaced_is_refused(project, tmp_path):
    status = finished(project, *ONE_BY_ONE, "sh", "-c", SAVE)
    grid = status["id"]
    code, output, errors = project.cli("job", "cp", f"{grid}.1:out/model.pt", "-")
    assert (code != 0, output) == (True, b"")
    assert "has replaced it" in errors
    assert project.cli("job", "cp", f"{grid}.2:out/model.pt", "-") == (0, b"task 2\n", "")
    assert "out/model.pt" in warnings_of(status)["tasks_overwrite"]
    assert "out/$GPULAYER_INDEX" in warnings_of(status)["tasks_overwrite"]


@pytest.mark.full
def test_every_reader_refuses_another_tasks_file(project, tmp_path):
    grid = finished(project, *ONE_BY_ONE, "sh", "-c", SAVE)["id"]
    code, output, _ = project.cli("job", "cp", f"{grid}.*:out", str(tmp_path / "all"), "--json")
    assert (code, json.loads(output)["copied"]) == (1, 1)
    assert [path.parts[-3] for path in tmp_path.glob("all/*/out/model.pt")] == ["2"]
    for reader in (("--after", f"{grid}:out"), ("--weights", f"{grid}.1:out")):
        status = project.daemon.wait_ended(project.queue(*reader, "true"))
        assert status["state"] == "failed"
        assert "has replaced it" in json.dumps(status)
    code, _, errors = project.cli("serve", f"{grid}.1:out")
    assert code != 0
    assert "has replaced it" in errors


def test_an_uncertain_writer_gets_a_warning(project):
    status = finished(project, *AT_ONCE, "sh", "-c", SAVE + TOGETHER)
    for task in "01":
        code, _, errors = project.cli("job", "cp", f"{status['id']}.{task}:out/model.pt", "-")
        assert code == 0
        assert "may be from another task: out/model.pt" in errors
    assert "out/model.pt" in warnings_of(status)["tasks_overwrite"]
    reader = finished(project, "--weights", f"{status['id']}.0:out", "true")
    assert "may be from another task" in warnings_of(reader)["input_changed"]


@pytest.mark.full
@pytest.mark.parametrize("tasks", [ONE_BY_ONE, AT_ONCE])
def test_a_correct_sweep_is_neither_refused_nor_warned(project, tmp_path, tasks):
    with_data(project)
    script = (
        "i=$GPULAYER_INDEX; mkdir -p out/$i saves/$i; echo $i > out/$i/model.pt; echo $i > saves/$i/model.pt; "
        "echo $i >> out/all.csv; echo $i > out/study.db; echo same > out/vocab.json; echo $i > data/cache-$i.pkl"
    )
    status = finished(project, *tasks, "sh", "-c", script + ("" if tasks is ONE_BY_ONE else TOGETHER))
    assert status["warnings"] == []
    for directory in ("out", "saves"):
        assert project.cli("job", "cp", f"{status['id']}.1:{directory}/1/model.pt", "-") == (0, b"1\n", "")
    code, _, errors = project.cli("job", "cp", f"{status['id']}.*:out", str(tmp_path / "all"))
    assert code == 0
    assert "model.pt" not in errors


@pytest.mark.parametrize("tasks", [(), pytest.param(ONE_BY_ONE, marks=pytest.mark.full)])
def test_an_added_file_only_warns(project, tmp_path, tasks):
    script = "mkdir -p out/$GPULAYER_INDEX; echo a > out/$GPULAYER_INDEX/w"
    train = finished(project, *tasks, "sh", "-c", script)["id"]
    finished(project, "sh", "-c", "echo 0.9 > out/eval.json")
    code, _, errors = project.cli("job", "cp", f"{train}.0:out", str(tmp_path / "copy"))
    assert code == 0
    assert "have been added" in errors
    assert (tmp_path / "copy/eval.json").exists()
    if tasks:  # task 0 has never seen this file, but the sweep has
        finished(project, "sh", "-c", "echo b > out/2/w")
        assert "ran in the same directory" in project.cli("job", "cp", f"{train}.0:out", str(tmp_path / "refused"))[2]


def test_data_that_is_edited_in_the_queue_is_named(project):
    with_data(project)
    job = project.queue("--snapshot", "--gpus", "0", *blocker(project), "true")
    write(project.directory, {"data/train.txt": "second\n"})
    project.go()
    assert "data/train.txt" in warnings_of(ended(project, job)[0])["input_changed"]


@pytest.mark.parametrize("options", [(), ("--current-code",)])
def test_a_repeated_run_names_the_data_that_has_changed(project, options):
    with_data(project)
    first = finished(project, "--snapshot", "sh", "-c", "echo x > data/cache.pkl")

    def rerun():
        return ended(project, project.cli("job", "rerun", first["id"], "--detach", *options)[1].decode().strip())[0]

    assert "input_changed" not in warnings_of(rerun())
    write(project.directory, {"data/train.txt": "second\n"})
    assert "that it repeats: data/train.txt" in warnings_of(rerun())["input_changed"]


@pytest.mark.full
@pytest.mark.parametrize("place", ["--no-snapshot", "--snapshot"])
def test_a_training_after_the_first_of_two_preparations_is_warned(project, place):
    with_data(project)
    first, second = (finished(project, place, "sh", "-c", f"echo {name} > data/train.txt")["id"] for name in "ab")
    assert "data/train.txt" in warnings_of(finished(project, place, "--after", first, "true"))["input_changed"]
    write(project.directory, {"data/other.txt": "unrelated\n"})
    assert finished(project, place, "--after", second, "true")["warnings"] == []


def test_a_status_names_overwritten_files_and_they_can_be_read_through_the_link(project):
    with_data(project)
    script = "mkdir saves/lora; echo new > saves/lora/adapter.bin; echo b > data/train.txt; ln -s $PWD/../.. own"
    status = finished(project, "--snapshot", "sh", "-c", script)
    assert "while it ran: data/train.txt" in warnings_of(status)["project_changed"]
    job = status["id"]
    assert project.cli("job", "cp", f"{job}:saves/lora/adapter.bin", "-") == (0, b"new\n", "")
    assert "older than" in project.cli("job", "cp", f"{job}:saves/old/adapter.bin", "-")[2]
    assert "leads through a link" in project.cli("job", "cp", f"{job}:own/.gitignore", "-")[2]


def test_a_link_of_a_snapshot_serves_every_reader_and_no_writer(project, tmp_path):
    with_data(project)
    os.symlink(project.directory / ".gitignore", project.directory / "saves/outside")
    save = "mkdir -p saves/lora; echo {} > saves/lora/adapter.bin"
    job = finished(project, "--snapshot", "sh", "-c", save.format("first"))["id"]
    assert finished(project, "--weights", f"{job}:saves/lora", "true")["warnings"] == []
    read = "cat $GPULAYER_INPUTS/*/saves/lora/adapter.bin"
    assert project.run("--after", f"{job}:saves/lora", "sh", "-c", read)[:2] == (0, b"first\n")
    assert "link" not in project.cli("serve", f"{job}:saves/lora")[2]  # it gets as far as seeing that this is no model
    assert "leads through a link" in project.cli("job", "cp", f"{job}:saves/outside", "-")[2]
    assert "leads through a link" in project.cli("job", "cp", ".gitignore", f"{job}:saves/uploaded")[2]

    finished(project, "--snapshot", "--name", "second", "sh", "-c", save.format("second"))
    code, _, errors = project.cli("job", "cp", f"{job}:saves/lora", str(tmp_path / "copy"))
    assert code != 0
    assert "while the job second ran" in errors


@pytest.mark.full
def test_a_private_sweep_keeps_its_outputs_apart_but_not_its_links(project):
    with_data(project)
    script = f"{SAVE}; echo $GPULAYER_INDEX > saves/last.pt"
    status = finished(project, "--private-copy", "--link", "saves", *ONE_BY_ONE, "sh", "-c", script)
    assert ": saves/last.pt;" in warnings_of(status)["tasks_overwrite"]
    assert project.cli("job", "cp", f"{status['id']}.1:out/model.pt", "-") == (0, b"task 1\n", "")
    assert "has replaced it" in project.cli("job", "cp", f"{status['id']}.1:saves/last.pt", "-")[2]
    assert project.cli("job", "cp", f"{status['id']}.2:saves/last.pt", "-") == (0, b"2\n", "")


@pytest.mark.full
def test_a_job_that_damages_its_records_still_ends(project):
    with_data(project)
    damaged = json.dumps({"directories": [], "files": {}, "links": {"data": 1}, "outputs": []})
    script = 'for name in snapshot linked-start; do echo "$0" > .gpulayer/$name.json; done'
    job = finished(project, "--snapshot", "sh", "-c", script, damaged)["id"]
    assert "leads through a link" in project.cli("job", "cp", f"{job}:data/train.txt", "-")[2]


def test_a_file_that_all_tasks_rewrite_beside_their_own_directories_only_warns(project, tmp_path):
    with_data(project)
    script = "i=$GPULAYER_INDEX; mkdir -p out/$i; echo $i > out/$i/model.pt; echo task $i > out/summary.json"
    grid = finished(project, *ONE_BY_ONE, "sh", "-c", script)["id"]
    code, _, errors = project.cli("job", "cp", f"{grid}.0:out", str(tmp_path / "copy"))
    assert (code, "may be from another task: out/summary.json" in errors) == (0, True)
    assert "no longer the file of" in project.cli("job", "cp", f"{grid}.0:out/summary.json", "-")[2]
