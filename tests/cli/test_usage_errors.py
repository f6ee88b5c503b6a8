"""The whole message, hint and exit code for a command line that cannot be parsed. No command is run."""

from gpulayer.cli.app import make_app
from gpulayer.cli.argv import misplaced_gpus_note, with_command_marked, with_globals_last, with_wait_limit
from gpulayer.cli.errors import guarded
from tests.cli import transcripts

shown = transcripts.shown


def test_a_mistyped_command_line_gets_the_nearest_valid_one(shown):
    app = make_app()
    for line in (
        "stauts",
        "logs",
        "ps",
        "nodes",
        "queue",
        "down",
        "node stop",
        "job ssh",
        "job tail",
        "quota tail",
        "quota lst",
        "secret rm",
        "--url U deploy",
        "job status",
        "job status a b",
        "job list --jsno",
        "job list --zzz=1 --json",
        "job list --gres",
        "submit --wait",
        "submit --name",
        "submit --gres=gpu:1 train",
        "submit --detach --port 80 train",
        "submit --replicas two train --port 80",
        "submit --restart alwais train",
        "submit --restart zzz train",
        "run --service train",
        "serve org/q --seed 1",
        "secret set A hunter2",
        "secret set",
    ):
        tokens = with_command_marked(with_globals_last(line.split()))

        def parse(tokens=tokens):
            app.parse_args(tokens, exit_on_error=False, print_error=False)
            return 0

        with shown.case(line):
            shown.returns(guarded(line.split(), parse))
    assert shown.text == shown.snapshot


def test_only_an_unmarked_command_without_other_gpu_options_gets_the_gpus_note():
    assert misplaced_gpus_note(["submit", "--name", "a", "train", "--gpus=2"]) == (
        "note: --gpus follows the command, so train gets it as an argument and the job has no GPU; for a GPU, "
        "write submit --gpus N train …; if it is meant for train, write submit -- train …"
    )
    for line in (
        "",
        "run train --gpus 2",
        "submit -- train --gpus 2",
        "submit --file=a train --gpus 2",
        "submit train",
    ):
        assert misplaced_gpus_note(line.split()) == ""


def test_the_wait_of_apply_has_a_default_unless_a_duration_follows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lab.toml").touch()
    assert with_wait_limit(["apply", "--wait"]) == ["apply", "--wait=1h"]
    assert with_wait_limit(["apply", "--wait", "--prune"]) == ["apply", "--wait=1h", "--prune"]
    assert with_wait_limit(["apply", "--wait", "lab.toml"]) == ["apply", "--wait=1h", "lab.toml"]
    assert with_wait_limit(["apply", "--wait", "5m"]) == ["apply", "--wait", "5m"]
    assert with_wait_limit(["submit", "--wait"]) == ["submit", "--wait"]
