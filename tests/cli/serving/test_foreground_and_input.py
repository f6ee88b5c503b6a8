"""A model that runs without a daemon, the input of `gpulayer chat`, and options that belong to the engine."""

import io
import stat
import sys
from types import SimpleNamespace

import pytest

from gpulayer.cli.serving import chat_input, without_daemon
from gpulayer.cli.serving.engine_options import unknown_option
from gpulayer.cli.serving.start import StartFailed
from gpulayer.cli.serving.without_daemon import LocalModel, show_if_running
from tests.cli import transcripts
from tests.cli.statuses import JOB, replica, service

shown = transcripts.shown

PLAN = {"model": "qwen", "engine": "vllm", "task": "chat", "spec": {"env": {}}}
READY = service(replica("starting"), replica(index=1))


def start_ends_with(shown, monkeypatch, outcome):
    monkeypatch.setattr(without_daemon, "ModelStart", lambda client, job: shown.handle(until_ready=outcome))


def running(job_id, model="qwen", request="a"):
    return LocalModel(None, SimpleNamespace(id=job_id), SimpleNamespace(model=model, request=request), f"/d/{job_id}")


def test_a_model_in_the_foreground_says_how_another_terminal_reaches_it(shown, monkeypatch):
    start_ends_with(shown, monkeypatch, READY)
    monkeypatch.setattr(without_daemon, "local_models", lambda connection: [running("j-0", "other"), running("j-web")])
    for task, data_dir in (("chat", None), ("chat", "/d"), ("embedding", None)):
        with shown.case(f"{task} in {data_dir}"):
            connection = SimpleNamespace(data_dir=data_dir)
            without_daemon.follow(
                None, shown.handle(JOB), connection=connection, plan=PLAN | {"task": task}, json=False
            )
    for model, request in (("qwen", "a"), ("qwen", "b"), ("llama", "a"), ("qwen", None)):
        record = request and SimpleNamespace(request=request)
        monkeypatch.setattr(without_daemon, "record_in", lambda env, record=record: record)
        with shown.case(f"a second command for {model} with the options {request}"):
            shown.returns(show_if_running(None, PLAN | {"model": model}, 90, json=False))
    assert shown.text == shown.snapshot


def test_the_output_of_a_failed_start_is_kept_in_a_private_file(shown, monkeypatch, tmp_path, capsys):
    def hint_after(output):
        start_ends_with(shown, monkeypatch, StartFailed("it has failed", hint="fix it", output=output))
        with pytest.raises(StartFailed) as failed:
            without_daemon.follow(None, None, connection=SimpleNamespace(data_dir=str(tmp_path)), plan=PLAN, json=False)
        return failed.value.hint

    log = tmp_path / "serve-failure.log"
    assert hint_after([]) == "fix it"
    assert hint_after(["ValueError: no model"]) == f"fix it; its whole output is in {log}"
    assert capsys.readouterr().err == "  ValueError: no model\n"
    assert stat.S_IMODE(log.stat().st_mode) == 0o600
    kept = log.rename(tmp_path / "kept")
    log.symlink_to(kept)
    assert hint_after(["ValueError: again"]) == "fix it"
    assert kept.read_text() == "ValueError: no model\n"


def test_piped_text_joins_the_question_only_for_a_dash_at_either_end(shown, monkeypatch):
    cases = [
        ("explain -", b"a log\xff\n", stat.S_IFIFO),
        ("- explain it", b"a log", stat.S_IFIFO),
        ("-", b"a log", stat.S_IFREG),
        ("-", b" \n", stat.S_IFIFO),
        ("-", b"x" * (4 * 2**20 + 1), stat.S_IFREG),
        ("-", None, 0),
        ("3 - 2", b"a log", stat.S_IFIFO),
        ("hello", b"a log", stat.S_IFREG),
        ("hello", b"", stat.S_IFCHR),
        ("hello", None, 0),
        ("", b" one \n\ntwo\n/bye\nthree\n", stat.S_IFIFO),
    ]
    monkeypatch.setattr(chat_input.console, "is_terminal", lambda descriptor: False)
    for words, content, mode in cases:
        monkeypatch.setattr(sys, "stdin", None if content is None else io.TextIOWrapper(io.BytesIO(content), "utf-8"))
        monkeypatch.setattr(chat_input, "os", shown.handle(fstat=SimpleNamespace(st_mode=mode), quiet=["fstat"]))
        with shown.case(f"{words!r} with {content and content[:30]} from {stat.filemode(mode)[0]}"):
            shown.returns(list(chat_input.messages_of(words.split())))
    assert shown.text == shown.snapshot


def test_the_lines_of_a_paste_are_one_message(monkeypatch):
    lines = ["one", "def f():", "    pass", "cut off"]
    arrives_at_once = [False, True, False, True]

    def read_line(prompt=""):
        if not lines:
            raise EOFError
        return lines.pop(0)

    console = SimpleNamespace(is_terminal=lambda descriptor: True, has_input=lambda seconds: arrives_at_once.pop(0))
    monkeypatch.setattr(chat_input, "console", console)
    monkeypatch.setattr(chat_input, "_enable_editing", lambda: None)
    monkeypatch.setattr(chat_input, "input", read_line, raising=False)
    assert list(chat_input.messages_of([])) == ["one", "def f():\n    pass", "cut off"]


def test_an_option_of_the_engine_gets_the_corrected_command(shown):
    known = ["gpus", "model", "detach", "gpu-memory", "lora"]
    for option, line in (
        ("--port", "org/q --port 80"),
        ("--gpu", "org/q --gpu 2"),
        ("--alias", "org/q --alias=chat"),
        ("--seed", "org/q --seed -1 --gpu_memory=8G -- --eager"),
        ("--seed", "--seed 1 org/q"),
        ("--seed", "--gpus 2 --template a/b.jinja --seed=a/b org/q"),
        ("--template", "--gpus 2 org/q --template a/b.jinja"),
        ("--template", "--gpus=2 org/q --template a/b.jinja"),
        ("--template", "--detach org/q --template a/b.jinja"),
        ("--seed", "--seed 1"),
    ):
        with shown.case(line):
            raise unknown_option(option, ["serve", *line.split()], known)
    assert shown.text == shown.snapshot
