"""Test that command lint finds common mistakes, and stays silent on correct commands."""

import shlex
import time
from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.replica import command_lint
from gpulayer.core.replica.reasons import describe_exit, left_in_background, reason_for_exit
from gpulayer.core.replica.shell_line import read
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Exit
from tests.wording import pin


def job(command: str | list[str], kind: Literal["service", "batch"] = "service", **more: object) -> JobSpec:
    """Return a spec for `command`, as typed after the --."""
    argv = tuple(shlex.split(command) if isinstance(command, str) else command)
    restart = "always" if kind == "service" else "never"
    return JobSpec(kind=kind, name="x", argv=argv, restart=restart, port=kind == "service", **more)  # type: ignore[arg-type]


ORDINARY = [
    "python serve.py",
    "python -m http.server --bind 0.0.0.0",
    "python -m vllm.entrypoints.openai.api_server --model meta-llama/Llama-3-8B",
    "/opt/conda/envs/x/bin/python -u serve.py --config /etc/serve.yaml",
    "sh -c 'exec python -m http.server --bind $HOST $PORT'",
    "sh -c 'exec uvicorn app:app --host $HOST --port $PORT'",
    "bash -c 'exec gunicorn app:app --bind $HOST:$PORT --workers 4'",
    "bash -lc 'cd /srv/app && exec node server.js'",
    "bash -c 'set -euo pipefail; pip install -r requirements.txt; exec python serve.py'",
    "bash -c 'source /srv/venv/bin/activate && exec python serve.py'",
    "bash -c '. /opt/conda/etc/profile.d/conda.sh && conda activate x && exec python serve.py'",
    """bash -c 'eval "$(conda shell.bash hook)" && conda activate x && exec python serve.py'""",
    "bash -ic 'conda activate x && exec python serve.py'",
    "conda run --no-capture-output -n x python serve.py",
    "sh -c 'python serve.py 2>&1 | tee log.txt'",
    "sh -c 'exec python serve.py > out.txt 2>&1'",
    "sh -c 'python a.py & python b.py & wait -n'",
    "bash -c 'python worker.py & exec python serve.py --port $PORT'",
    "bash run.sh --port 8000",
    "./run.sh",
    "env A=1 python serve.py",
    "nohup python serve.py",
    "timeout 1h python serve.py",
    "docker run --rm -p 8000:80 nginx -g 'daemon off;'",
    "docker run --rm -it image serve -d",
    "docker build -t image .",
    "nginx -g 'daemon off;'",
    "nginx -t",
    "redis-server --port 6379",
    "vllm serve meta-llama/Llama-3-8B --port 8000",
    "torchrun --nproc-per-node 2 train.py --report-to none",
    "ray start --head --block",
    "jupyter lab --no-browser",
    "text-generation-launcher --model-id x --export",
    "find . -name '*.py' -exec grep -l x {} ;",
    "awk '{ print $1 }' /etc/passwd",
    "expr 3 > 2",
    "perl -e 'print $PORT & 1'",
    "python -c \"import os; print(os.environ['PORT'], 1 | 2)\"",
    "grep -r 'a|b' /srv",
    "sleep infinity",
    "rsync -a --port=873 host:/x /y",
    "systemctl status nginx",
    "tmux -V",
    "tmux new-session -s my-dev",
    "screen -S my-dev",
    "supervisord -n -c /etc/supervisord.conf",
    "supervisord -nc /etc/supervisord.conf",
    # Their config files usually keep them in the foreground.
    "supervisord -c /etc/supervisord.conf",
    "nginx -c /etc/nginx.conf",
    "docker start -ai web",
    "docker run --rm --detach-keys ctrl-x nginx",
    "podman run --detach=false nginx",
    # The run waits for the last command.
    "sh -c 'ray start --head && exec python serve.py --port $PORT'",
    "sh -c 'systemctl start postgresql; exec python serve.py'",
    "sh -c 'docker run -d --rm redis; exec python serve.py'",
    "sh -c 'setsid python watch.py & exec python serve.py'",
    "sh -c 'nginx && exec python serve.py'",
    "sh -c 'ssh host cat model > model && exec python serve.py'",
    "ssh -N -L 5432:localhost:5432 host",
    # These work if /etc/profile.d has conda.sh, as in conda's images, or if conda's bin is in the PATH.
    "bash -lc 'conda activate x && exec python serve.py'",
    "bash --login -c 'conda activate x && exec python serve.py'",
    "bash -c 'source activate x && exec python serve.py'",
    # Programs with their own pattern syntax.
    "grep '$HOME' notes.txt",
    "grep '|' table.txt",
    "sed 's/$PORT/1/' notes.txt",
    "make -j 4",
]


@pytest.mark.parametrize("command", ORDINARY)
def test_nothing_is_said_of_an_ordinary_command(command: str) -> None:
    assert command_lint.at_submit(job(command, "service")) == ()
    assert command_lint.at_submit(job(command, "batch")) == ()


AT_SUBMIT = [
    "sh -c 'conda activate x && python serve.py'",
    "sh -c 'conda activate; exec python serve.py'",
    "bash -c 'micromamba activate x; python serve.py'",
    "conda run -n x python serve.py",
    "sh -c 'exec conda run -n x python serve.py'",
    "sh -c 'python serve.py &'",
    "sh -c 'nohup python serve.py > log 2>&1 &'",
    "sh -c 'python serve.py & sleep infinity'",
    "bash -c 'app --x & tail -f /dev/null'",
    "python -m http.server '$PORT'",
    "uvicorn app:app --port '${PORT}'",
    "app --listen '$HOST:$PORT'",
    "python a.py '&&' python b.py",
    "python a.py '>' out.txt",
    "python a.py '2>&1'",
    "nohup python serve.py '&'",
    "python serve.py --model=~/models/x",
    "'python serve.py --port 1'",
    "cd /srv",
    "source /srv/venv/bin/activate",
    "uvicorn app:app --port",
    "uvicorn app:app --port= --host 0.0.0.0",
    "sh -c 'uvicorn app:app --port  --host 0.0.0.0'",
    "streamlit run app.py --server.port",
    "sudo python serve.py",
    "sh -c 'exec sudo -u nobody python serve.py'",
    "sh -c 'CUDA_VISIBLE_DEVICES=0 exec python serve.py'",
    "env CUDA_VISIBLE_DEVICES=1 python serve.py",
    "docker run -d nginx",
    "docker run --rm --gpus all -p 80:80 -d nginx",
    "docker compose up -d",
    "systemctl start nginx",
    "service nginx start",
    "tmux new-session -d python serve.py",
    "screen -dmS web python serve.py",
    "setsid python serve.py",
    "nginx",
    "sh -c 'nginx -t && nginx'",
    "supervisord",
    "tmux new -s web -d python serve.py",
    "sh -c 'cd /srv && exec docker compose up -d'",
    "redis-server --daemonize yes",
    "gunicorn -D app:app",
    "ray start --head",
    "ssh host python serve.py",
]


@pytest.mark.parametrize("command", AT_SUBMIT)
def test_a_trap_is_named_at_submit_with_what_to_write_instead(command: str) -> None:
    (trap,) = command_lint.at_submit(job(command))
    pin(trap)
    assert "\n" not in str(trap)


def test_devices_that_the_user_sets_are_pointed_out() -> None:
    (trap,) = command_lint.at_submit(job("python serve.py", env=(("CUDA_VISIBLE_DEVICES", "0"),)))
    pin(trap.what)
    assert not command_lint.at_submit(job("python serve.py", env=(("CUDA_VISIBLE_DEVICES", ""),)))


def test_a_batch_may_start_something_elsewhere_and_needs_no_port() -> None:
    for command in ("docker run -d nginx", "ssh host uptime", "uvicorn app:app --port", "sh -c 'a & sleep infinity'"):
        assert command_lint.at_submit(job(command, "batch")) == ()


# --- after the end of a run ---------------------------------------------------------------------------------------


def hint(command: str, code: int, kind: Literal["service", "batch"] = "service", left: int = 0) -> str:
    end = Exit(run=1, code=code, left_background=left)
    return reason_for_exit(end, job(command, kind), "web").hint


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("sh -c 'conda activate x && python serve.py'", 127),
        ("bash -lc 'conda activate x && python serve.py'", 1),
        ("bash -c 'source activate tf; python serve.py'", 1),
        ("nginx -c /etc/nginx.conf", 0),
        ("supervisord -c /etc/supervisord.conf", 0),
        ("sh -c 'source venv/bin/activate && python serve.py'", 127),
        ("sh run.sh", 127),
        ("bash -c ./run.sh", 126),
        ("python -m http.server '$PORT'", 2),
        ("sudo python serve.py", 1),
        ("sh -c 'app & wait'", 0),
        ("sh -c 'app &'", 0),
        ("sh -c 'app & exit 0'", 0),
        ("docker run -d nginx", 0),
        ("nginx", 0),
        ("ssh host app", 0),
    ],
)
def test_the_end_of_a_run_is_explained_by_what_its_command_did(command: str, code: int) -> None:
    pin(hint(command, code))


def test_an_end_that_no_trap_explains_keeps_its_own_hint() -> None:
    see_log = hint("python serve.py", 1)
    pin(see_log)
    assert hint("sh -c 'source venv/bin/activate && python serve.py'", 1) == see_log
    assert hint("bash -c 'source /venv/bin/activate; exec python serve.py'", 1) == see_log
    assert hint("python serve.py", 0) == ""
    assert hint("sh -c 'conda activate x && python serve.py'", 127).endswith(see_log)


def test_of_a_kill_that_nobody_sent_the_memory_is_suspected() -> None:
    pin(reason_for_exit(Exit(run=1, signal=9), job("a"), "web").hint)
    assert "dmesg" not in reason_for_exit(Exit(run=1, signal=15), job("a"), "web").hint


def test_a_run_that_was_stopped_is_not_explained_by_its_command() -> None:
    spec = job("docker run -d nginx")
    assert command_lint.after_exit(spec, Exit(run=1, code=0, ended_by="stop:never_ready")) is None
    assert command_lint.after_exit(spec, Exit(run=1, signal=9)) is None


def test_what_was_left_in_the_background_is_said_with_what_started_it() -> None:
    end = Exit(run=1, code=0, left_background=1, left_names=("python3",))
    spec = job("sh -c 'python3 serve.py & exit 0'", "batch")
    reason = left_in_background(end, spec)
    assert reason is not None
    pin(reason.text)
    pin(reason.hint)
    service = job("sh -c 'python3 serve.py &'")
    words = describe_exit(end, reason_for_exit(end, service, "web"))
    pin(words)
    assert command_lint.after_exit(job("sh -c 'a & exit 0'", "batch"), Exit(run=1, code=0)) is None


# --- live processes -----------------------------------------------------------------------------------------------


def test_a_run_of_which_only_a_shell_is_left_is_recognised() -> None:
    found = command_lint.only_shell([["sh", "-c", "app & sleep infinity"], ["sleep", "infinity"]])
    assert found == command_lint.OnlyShell(names="sh and sleep", has_background=True)
    found = command_lint.only_shell([["/bin/bash", "run.sh"], ["tail", "-f", "/dev/null"]])
    assert found == command_lint.OnlyShell(names="bash and tail", has_background=False)
    assert command_lint.only_shell([["-bash"]]) == command_lint.OnlyShell(names="bash", has_background=False)
    for alive in (
        [],
        [["python", "serve.py"]],
        [["sh", "-c", "app & sleep 9"], ["python", "app.py"], ["sleep", "9"]],
        [["sleep", "infinity"]],
        [[]],
    ):
        assert command_lint.only_shell(alive) is None


@pytest.mark.parametrize(
    ("command", "port", "told_", "instead"),
    [
        ("uvicorn app:app --port 8000", 8000, "`--port 8000`", "`--port $PORT`"),
        ("uvicorn app:app --port=8000", 8000, "`--port=8000`", "`--port=$PORT`"),
        ("gunicorn -b 0.0.0.0:8000 app:app", 8000, "`0.0.0.0:8000`", "`0.0.0.0:$PORT`"),
        ("python -m http.server 8000", 8000, "`8000`", "`$PORT`"),
        ("sh -c 'python -m http.server 8000'", 8000, "`8000`", "`$PORT`"),
    ],
)
def test_a_port_that_the_command_fixes_is_named(command: str, port: int, told_: str, instead: str) -> None:
    trap = command_lint.fixed_port(shlex.split(command), port)
    assert trap is not None
    assert told_ in trap.what
    assert instead in trap.instead


def test_a_port_that_the_command_does_not_say_is_no_trap_of_it() -> None:
    assert command_lint.fixed_port(["python", "serve.py", "--port", "18000"], 8000) is None
    assert command_lint.fixed_port(["python", "-c", "serve(8000) # 'x'"], 8000) is None
    assert command_lint.fixed_port([], 8000) is None


def test_the_words_of_a_command_that_may_be_files_of_the_directory() -> None:
    def paths(command: str) -> list[str]:
        return list(command_lint.paths(shlex.split(command)))

    assert paths("python serve.py") == ["serve.py"]
    assert "serve.py" in paths("sh -c 'exec python serve.py --port $PORT'")
    assert paths("./serve.py --config=conf.yaml") == ["./serve.py", "conf.yaml"]
    assert "pkg/serve.py" in paths("python -m pkg.serve")
    assert "pkg/__main__.py" in paths("python -m pkg")
    assert "app.py" in paths("uvicorn app:app")
    assert "serve.py" not in paths("sh -c 'cd /srv && python serve.py'")
    assert paths("python /srv/serve.py") == []


# --- properties ---------------------------------------------------------------------------------------------------

WORDS = st.one_of(
    st.text(st.characters(exclude_characters="\0", exclude_categories=("Cs",)), max_size=30),
    st.sampled_from(
        [
            *(
                "sh",
                "-c",
                "env",
                "conda",
                "activate",
                "docker",
                "run",
                "-d",
                "--port",
                "&",
                "wait",
                "'",
                "$PORT",
                "timeout",
            )
        ],
    ),
)


@given(st.lists(WORDS, min_size=1, max_size=8), st.integers(0, 255), st.integers(0, 2))
def test_no_command_is_too_strange_to_be_looked_at(argv: list[str], code: int, left: int) -> None:
    """The daemon lints every command whose run has ended."""
    argv = [argv[0] or "x", *argv[1:]]
    for kind in ("service", "batch"):
        spec = job(argv, kind)  # type: ignore[arg-type]
        for trap in command_lint.at_submit(spec):
            assert trap.what
            assert trap.instead
        command_lint.after_exit(spec, Exit(run=1, code=code, left_background=left))
    command_lint.only_shell([argv, argv])
    command_lint.fixed_port(argv, 8000)
    list(command_lint.paths(argv))


@given(st.text(max_size=200))
def test_no_script_is_too_strange_to_be_read(script: str) -> None:
    first, *others = read(["sh", "-c", f"app --fast\n{script}"]).steps
    assert first.words == ("app", "--fast")
    assert all(step.words or step.before for step in others)


def test_a_command_as_long_as_may_be_is_looked_at_in_no_time() -> None:
    script = "app & " * 80_000
    assert command_lint.at_submit(job(["sh", "-c", script[:100_000]])) == ()
    assert command_lint.at_submit(job(["app", *["--port"] * 60_000])) != ()


def test_a_command_that_nobody_typed_costs_nothing_to_judge() -> None:
    """A submitter must not be able to block the daemon's loop with catastrophic regex backtracking."""
    for argv in (
        ("/bin/sudo", "-" + "E" * 130_000 + "!"),
        ("/bin/docker", "run", "-" + "d" * 130_000 + "x"),
        ("sh", "-c", "conda activate x; " + "shell" * 20_000),
        ("/bin/docker", "run", "-" + "d" * 4000 + "x"),
        ("/bin/sudo", "-" + "E" * 4000 + "!"),
    ):
        began = time.process_time()
        spec = JobSpec(kind="service", name="x", argv=argv)
        command_lint.at_submit(spec)
        command_lint.after_exit(spec, Exit(run=1, code=1))
        assert time.process_time() - began < 1.0, argv[0]


@pytest.mark.parametrize(
    ("argv", "code"),
    [
        (("serve", "--token", "hf_abc", "--port", "$PORT"), 1),
        (("serve", "--key=~/hf_abc"), 1),
        (("sh", "-c", "conda activate hf_abc && serve"), 1),
        (("docker", "run", "-e", "TOKEN=hf_abc", "-d", "image"), 0),
    ],
)
def test_a_hint_that_every_user_sees_quotes_no_argument(argv, code):
    finding = command_lint.after_exit(JobSpec(kind="service", name="web", argv=argv), Exit(run=1, code=code))
    assert finding is not None
    assert "hf_abc" not in f"{finding} {command_lint.fixed_port(('serve', '--db=u:hf_abc@host:8000'), 8000)}"
