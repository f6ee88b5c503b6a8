"""A file that a job has received is passed on, and stays the work of the job that wrote it."""

import json

import pytest

from tests.fakes.hub import chat_model, safetensors
from tests.integration.run.repository import commit, ended, write
from tests.integration.run.stages import PRIVATE, done, ok, sources_of
from tests.integration.run.stages import daemon_of_module as daemon_of_module
from tests.integration.running import UNTIL_GO
from tests.serving.trainings import written

pytestmark = pytest.mark.shared_daemon

ADAPTER = {
    "adapter_config.json": json.dumps({"peft_type": "LORA", "r": 8, "base_model_name_or_path": "out"}).encode(),
    "adapter_model.safetensors": safetensors(64),
}
LIST = ("sh", "-c", "find out -mindepth 1 | sort | xargs")


@pytest.fixture
def private(project):
    commit(project.directory, {"pyproject.toml": PRIVATE, ".gitignore": "out\n"})
    return project


def saving(project, name, files, *options, to="out"):
    source = written(project.directory.parent / f"saved-by-{name}", files)
    return done(project, "--name", name, *options, "sh", "-c", f"mkdir -p {to}; cp -r {source}/. {to}")


def printed(project, *arguments):
    code, output, errors = project.run("--gpus", "0", *arguments)
    assert code == 0, errors
    return output.decode().strip(), errors


@pytest.mark.parametrize("place", [(), pytest.param(("--no-snapshot",), marks=pytest.mark.full)])
def test_a_jobs_own_checkpoint_is_served_before_the_model_that_it_has_received(private, place):
    sft = saving(private, "sft", chat_model(), *place)
    dpo = saving(private, "dpo", chat_model(2048), "--after", sft, *place, to="out/checkpoint-10")
    assert sources_of(private, f"{dpo}:out")[0] == [(dpo, "out/checkpoint-10")]


@pytest.mark.full
def test_a_received_checkpoint_with_a_higher_step_is_not_chosen(private):
    sft = saving(private, "sft", chat_model(), to="out/checkpoint-900")
    dpo = saving(private, "dpo", chat_model(2048), "--after", sft, to="out/checkpoint-10")
    assert sources_of(private, f"{dpo}:out")[0] == [(dpo, "out/checkpoint-10")]
    assert sources_of(private, "--name", "first", f"{dpo}:out/checkpoint-900")[0] == [(sft, "out/checkpoint-900")]


@pytest.mark.full
def test_a_model_in_another_directory_is_refused_with_both_paths(private):
    sft = saving(private, "sft", chat_model())
    dpo = saving(private, "dpo", chat_model(2048), "--after", sft, to="out/final")
    code, _, errors = private.cli("serve", f"{dpo}:out")
    assert (code != 0, "dpo:out/final" in errors, "sft:out" in errors) == (True, True, True), errors
    assert sources_of(private, "--name", "final", "dpo:out/final")[0] == [(dpo, "out/final")]


@pytest.mark.full
@pytest.mark.parametrize("is_sweep", [False, True])
def test_a_model_that_was_passed_on_twice_is_its_writers_also_after_a_prune(private, is_sweep):
    sft = saving(private, "sft", chat_model())
    first = done(private, "--after", sft, "true")
    second = done(private, "--after", first, *(("--completions", "2") if is_sweep else ()), "touch", "out/eval.json")
    ok(private, "job", "prune", "--free", sft, first)
    path = f"{second}.1:out" if is_sweep else f"{second}:out"
    assert sources_of(private, path)[0] == [(sft, "out")]
    reader = ended(private, private.queue("--gpus", "0", "--weights", path, "true"))[0]
    assert [each["job"] for each in reader["weight_sources"]] == [sft]


def test_a_rerun_that_would_lack_the_files_of_a_pruned_job_is_refused(private):
    train = saving(private, "train", {"model.pt": b"1"})
    silent = done(private, "true")
    evaluation = done(private, "--after", train, "--after", silent, "true")
    ok(private, "job", "prune", silent)
    ended(private, ok(private, "job", "rerun", "--detach", evaluation).strip())
    ok(private, "job", "prune", train)
    code, _, errors = private.cli("job", "rerun", "--detach", evaluation)
    assert (code, "out/model.pt" in errors) == (5, True), errors
    assert f"run --after-any {evaluation} --same-code" in errors
    assert printed(private, "--after-any", evaluation, "--same-code", "cat", "out/model.pt")[0] == "1"


@pytest.mark.parametrize("sweep", [(), pytest.param(("--completions", "1"), marks=pytest.mark.full)])
def test_the_projects_old_outputs_do_not_mix_with_those_of_the_earlier_job(private, sweep):
    write(private.directory, {"out/checkpoint-900/w": "", "out/baseline/w": "", "out/named.json": ""})
    train = saving(private, "train", {"checkpoint-100/w": b""}, *sweep)
    after = ("--after-each" if sweep else "--after", train, *sweep)
    evaluation = done(private, *after, *LIST, "out", "out/baseline", "out/named.json")
    found = "out/baseline out/baseline/w out/checkpoint-100 out/checkpoint-100/w out/named.json"
    assert found in ok(private, "job", "logs", evaluation)
    assert "checkpoint-900/w" in printed(private, "--after", done(private, "true"), *LIST)[0]


def test_a_named_checkpoint_stays_beside_an_earlier_jobs_data_and_is_never_mixed_with_its_weights(private):
    write(private.directory, {"out/last.ckpt": ""})
    prep = saving(private, "prep", {"tokens.bin": b""})
    assert printed(private, "--after", prep, "ls", "out")[0].split() == ["last.ckpt", "tokens.bin"]
    train = saving(private, "train", {"best.pt": b""})
    code, _, errors = private.run("--after", train, "ls", "out")
    assert (code != 0, "run it with --copy-output out" in errors) == (True, True), errors
    assert printed(private, "--after", train, "--copy-output", "out", "ls", "out")[0].split() == [
        "best.pt",
        "last.ckpt",
    ]


def test_a_resume_is_told_the_option_that_gives_it_a_copy_of_the_outputs(private):
    write(private.directory, {"out/last.pt": "old\n", "train.sh": "cat out/last.pt; echo new > out/last.pt"})
    output, errors = printed(private, "sh", "train.sh", "--resume")
    assert (output, "warning: it starts without" in errors) == ("", True)
    option = errors.partition("gpulayer run: ")[2].splitlines()[0].split()
    output, errors = printed(private, "--name", "resumed", *option, "sh", "train.sh", "--resume")
    assert (output, "warning" in errors) == ("old", False)
    assert (private.directory / "out/last.pt").read_text() == "old\n"
    again = ok(private, "job", "rerun", "--detach", "--current-code", "resumed").strip()
    ended(private, again)
    assert "old" in ok(private, "job", "logs", again)
    assert "does not exist" in private.run("--copy-output", "missing", "true")[2]


def test_a_table_that_all_tasks_rewrite_does_not_keep_their_models_from_a_reader(project, tmp_path):
    save = "mkdir -p out/lr0.$GPULAYER_INDEX; touch out/lr0.$GPULAYER_INDEX/w; sleep 2.1; "
    save += "echo [$GPULAYER_INDEX] > out/scores.json; sleep 2.1"
    grid = done(project, "--completions", "2", "--parallelism", "1", "sh", "-c", save)
    found = json.loads(ok(project, "job", "cp", "--json", f"{grid}.*:out", str(tmp_path / "all")))
    assert (found["copied"], "out/scores.json" in found["warnings"][0]) == (2, True)
    ok(project, "job", "cp", f"{grid}.*:out/scores.json", str(tmp_path / "tables"))
    assert "has replaced it" in project.cli("job", "cp", f"{grid}.0:out/scores.json", "-")[2]


def test_the_finished_tasks_of_a_cancelled_sweep_are_copied_and_ranked(private, tmp_path):
    script = f"mkdir out; echo 1 > out/w; test $GPULAYER_INDEX -lt 2 || {UNTIL_GO}"
    grid = private.queue(
        "--gpus", "0", "--name", "seeds", "--completions", "4", "--parallelism", "1", "sh", "-c", script
    )
    done(private, "--name", "judge", "--after", "seeds.1", "sh", "-c", """echo '{"a": 1}' > $GPULAYER_RESULT""")
    ok(private, "job", "cancel", grid)
    private.daemon.wait_ended(grid)
    _, output, errors = private.cli("job", "cp", "--json", "seeds.*:out", str(tmp_path / "all"))
    assert json.loads(output)["copied"] == 2, errors
    assert "seeds.1" in ok(private, "job", "list", "--all", "--sort", "a")


def test_a_prune_spares_the_code_of_a_live_model_until_a_newer_training_is_served(private):
    write(private.directory, {"model.py": "WIDTH = 2"})
    first = saving(private, "tuning", chat_model())
    sources_of(private, "--name", "tuned", "tuning:out")
    code, output, errors = private.cli("job", "prune", "--free", "tuning")
    assert (code, output, "live model tuned" in errors) == (0, b"", True), errors
    [snapshot] = private.directory.glob(".gpulayer/runs/tuning-*")
    assert (b"+WIDTH = 2" in private.cli("job", "diff", first)[1], (snapshot / "out/config.json").exists()) == (
        True,
        False,
    )

    saving(private, "tuning", chat_model(2048))
    sources_of(private, "--name", "tuned", "--update", "tuning:out")
    assert ok(private, "job", "prune", "--free", "tuning").split() == [first, "tuning"]
    assert not snapshot.exists()


def test_a_prune_frees_the_tasks_of_a_sweep_that_are_not_kept(private):
    grid = done(private, "--name", "grid", "--completions", "4", "sh", "-c", "mkdir out; echo $GPULAYER_INDEX > out/w")
    done(private, "--after", "grid.3", "true")
    assert "results of grid.2: kept" in private.cli("job", "keep", "grid.2")[2]
    assert private.cli("job", "keep", "grid.2", "--release")[0] != 0

    def left():
        return sorted(path.read_text().strip() for path in private.directory.glob(".gpulayer/runs/grid-*/task-*/out/w"))

    ok(private, "job", "prune", "--free", "--dry-run", "grid")
    assert left() == ["0", "1", "2", "3"]
    ok(private, "job", "prune", "--free", "grid")
    assert left() == ["2", "3"]
    assert len(list(private.daemon.data_dir.glob(f"sandboxes/{grid}.*"))) == 2
    assert ok(private, "job", "cp", "grid.2:out/w", "-") == "2\n"
    assert private.run("--gpus", "0", "--after", "grid.0", "true")[0] != 0

    ok(private, "job", "keep", "grid")
    ok(private, "job", "keep", "grid.2")
    assert "are kept" in private.cli("job", "prune", "--free", "grid")[2]
    ok(private, "job", "keep", "grid", "--release")


@pytest.mark.full
def test_a_directory_with_a_head_is_part_of_the_model_that_a_job_has_received(private):
    sft = saving(private, "sft", chat_model())
    dense = {"config.json": b'{"in_features": 8}', "model.safetensors": safetensors(4096)}
    head = saving(private, "head", dense, "--after", sft, to="out/2_Dense")
    assert [path for _, path in sources_of(private, f"{head}:out")[0]] == ["out"]


def test_weights_that_have_been_replaced_since_the_training_are_refused(project):
    saving(project, "train", chat_model())
    written(project.directory / "out", chat_model(2048))
    code, _, errors = project.cli("serve", "train:out")
    assert (code != 0, "model.safetensors has been replaced since the job train" in errors) == (True, True), errors
    code, _, errors = project.cli("submit", "--after", "train:out", "--", "true")
    assert (code != 0, "has been replaced" in errors) == (True, True), errors
    ok(project, "serve", "./out")
