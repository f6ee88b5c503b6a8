"""A job from `gpulayer run` has its caller's directory and variables, and is otherwise an ordinary batch."""

import json
import os
import random
import signal
import subprocess
import threading
import time
from base64 import b64encode

import pytest

import gpulayer as gl
from gpulayer import aio
from gpulayer.shim.stream_link import LEFT_SECONDS_MAX
from tests.integration.daemon import SECONDS_MAX, end_process, wait_for
from tests.integration.running import UNTIL_GO, stored_origins

shared = pytest.mark.shared_daemon
SECRET = "s3cret-of-this-shell"


@shared
def test_the_command_has_the_shells_directory_variables_and_umask_and_one_gpu(project):
    env = {"ODD": os.fsdecode(b"a\n\xff=b"), "PORT": "80", "CUDA_VISIBLE_DEVICES": "7", "DISPLAY": ":0"}
    script = 'pwd; umask; echo "$ODD" $PORT ${DISPLAY-none} ${CUDA_VISIBLE_DEVICES%-?} "$@"'
    code, output, errors = project.run("sh", "-c", script, "sh", "--gpus", "2", "-h", env=env, umask=0o027)
    assert (code, errors.count("\n")) == (0, 1)
    assert "CUDA_VISIBLE_DEVICES=7 does not apply" in errors
    assert output == bytes(project.directory) + b"\n0027\na\n\xff=b 80 none GPU --gpus 2 -h\n"
    assert project.run("--gpus", "0", "printenv", "CUDA_VISIBLE_DEVICES") == (0, b"\n", "")
    assert not list(project.directory.iterdir())


@shared
def test_the_values_are_in_one_private_file_until_the_end_and_a_rerun_takes_its_callers(project, daemon, tmp_path):
    script = f"echo $API_KEY $LR > seen; {UNTIL_GO}; echo done"
    job = project.queue("--env", "API_KEY", "--env", "LR=3", "sh", "-c", script, env={"API_KEY": SECRET})
    assert project.wait_file("seen") == f"{SECRET} 3\n"
    assert project.cli("cluster", "backup", str(tmp_path / "backup"))[0] == 0
    with daemon.files_at_rest():
        files = [path for path in (*daemon.home.rglob("*"), tmp_path / "backup") if path.is_file()]
        holders = [path for path in files if SECRET.encode() in path.read_bytes()]
    assert len(holders) == 1
    holder = holders[0]
    assert (holder.parent.name, holder.stat().st_mode & 0o777) == ("origins", 0o600)
    for view in ("", "/spec", "/history", "/events", "/explain", "/logs"):
        assert SECRET not in json.dumps(daemon.call("GET", f"/v1/jobs/{job}{view}"))
    assert project.cli("job", "exec", job, "--", "printenv", "API_KEY")[1].decode() == f"{SECRET}\n"
    project.go()
    wait_for(lambda: not holder.exists())

    status, content = daemon.request("POST", f"/v1/jobs/{job}/rerun", {})
    assert (status, json.loads(content)["code"]) == (409, "needs_origin")
    elsewhere = daemon.cli("job", "rerun", job, env={"API_KEY": "new"})
    assert (elsewhere.returncode, elsewhere.stdout, project.wait_file("seen")) == (0, "done\n", "new 3\n")


@shared
def test_a_sweep_is_one_flag_more_and_each_task_has_its_own_checkpoint_in_place(project):
    script = "echo $GPULAYER_INDEX >> $GPULAYER_CHECKPOINT/step; test $GPULAYER_INDEX != 1 -o -e go"
    assert project.run("--name", "sweep", "--completions", "3", "--checkpoint", "saves", "sh", "-c", script)[0] == 1
    project.go()
    assert project.cli("job", "rerun", "sweep", "--resume")[0] == 0
    assert [project.wait_file(f"saves/{index}/step") for index in range(3)] == ["0\n", "1\n1\n", "2\n"]


@shared
def test_a_rerun_keeps_a_warning_if_another_job_has_since_used_its_checkpoint_directory(project):
    def resume():
        code, output, errors = project.cli("job", "rerun", "first-user", "--resume", "--json")
        assert code == 0, errors
        status = json.loads(project.cli("job", "wait", "--json", json.loads(output)["id"])[1])
        return [each["code"] for each in status["warnings"]], errors

    assert project.run("--name", "first-user", "--checkpoint", "saves", "false")[0] == 1
    assert project.run("--name", "apart", "--checkpoint", "others", "true")[0] == 0
    assert resume()[0] == []
    assert project.run("--name", "second-user", "--checkpoint", "./saves", "true")[0] == 0
    codes, errors = resume()
    assert codes == ["input_changed"]
    assert "second-user" in errors


@shared
@pytest.mark.parametrize(
    ("arguments", "expected", "text"),
    [
        (["no-such-program"], 127, "command not found"),
        (["train.py"], 127, "write python train.py"),
        (["./train.py"], 126, "chmod +x"),
        (["cat", "--in=/dev/fd/63"], 125, "bash -c"),
        ([], 125, "no command"),
        (["A=1", "true"], 125, "A=… gpulayer run"),
        (["--bundle", ".", "true"], 125, "gpulayer submit --bundle"),
        (["--file", "service.toml"], 125, "gpulayer submit --service"),
        (["--workdir", "missing", "true"], 125, "not a directory"),
        (["--json", "true"], 125, "--detach"),
        (["--detach", "--node", "other", "true"], 5, "node list"),
    ],
)
def test_a_command_that_cannot_run_is_refused_at_once(project, daemon, arguments, expected, text):
    (project.directory / "train.py").touch()
    (project.directory / "service.toml").write_text('service = true\ncommand = ["true"]')
    before = daemon.call("GET", "/v1/jobs?state=all")["jobs"]
    code, output, errors = project.run(*arguments)
    assert (code, output, text in errors) == (expected, b"", True), errors
    assert len(daemon.call("GET", "/v1/jobs?state=all")["jobs"]) == len(before)


@shared
def test_the_options_of_submit_work(project, daemon):
    assert json.loads(project.run("--dry-run", "--json", "true")[1])["fits"]
    later = json.loads(project.run("--begin", "+1h", "--json", "true")[1])
    assert daemon.job(later["id"])["workdir"] == str(project.directory)
    (project.directory / "job.toml").write_text('command = ["./built", "hi"]\nsetup = "cp /bin/echo built"')
    assert project.run("--file", "job.toml")[:2] == (0, b"hi\n")
    code, _, errors = project.run("--setup", "echo broken; exit 4", "true")
    assert (code, "broken" in errors) == (4, True), errors
    code, _, errors = project.run("--timeout", "0.2s", "sleep", "300")
    assert (code, "timed out" in errors) == (143, True), errors
    assert project.run("--wait", "0.2s", "sleep", "300")[0] == 124


@shared
async def test_python_queues_and_reruns_with_its_own_variables(project, daemon, monkeypatch):
    monkeypatch.chdir(project.directory)
    request = gl.batch(["sh", "-c", "echo $WORD >> $GPULAYER_CHECKPOINT/words"], checkpoint="saves")
    monkeypatch.setenv("XDG_CONFIG_HOME", project.env["XDG_CONFIG_HOME"])
    monkeypatch.setenv("WORD", "one")
    job = daemon.client().run(request)
    job.wait(SECONDS_MAX)
    monkeypatch.setenv("WORD", "two")
    with pytest.warns(UserWarning, match=r"WORD \(changed\)"):
        job.rerun().wait(SECONDS_MAX)
    async with aio.connect(f"unix://{daemon.socket}") as client:
        job = await client.run(request)
        await job.wait(SECONDS_MAX)
        monkeypatch.setenv("WORD", "three")
        with pytest.warns(UserWarning, match=r"WORD \(changed\)"):
            await (await job.rerun()).wait(SECONDS_MAX)
        await (await job.rerun(recorded_variables=True)).wait(SECONDS_MAX)
    assert project.wait_file("saves/words").split() == ["one", "two", "two", "three", "two"]
    with pytest.raises(gl.InvalidRequest):
        daemon.client().run(gl.service(["true"]))


@shared
def test_another_host_gets_none_of_this_hosts_paths_and_another_account_nothing(project, daemon):
    variables = b64encode(b"SSH_AUTH_SOCK=/agent\0LR=3").decode()
    body = {
        "nodes": ["n1"],
        "uid": os.geteuid(),
        "boot_id": "other",
        "variables": variables,
        "umask": 0,
        "open_files": 0,
    }
    assert daemon.request("POST", "/v1/origins", body | {"uid": os.geteuid() + 1})[0] == 409
    spec = {"command": ["sh", "-c", "echo ${SSH_AUTH_SOCK-none} $LR"], "workdir": "/"}
    job = daemon.call("POST", "/v1/runs", {"spec": spec, "origin": daemon.call("POST", "/v1/origins", body)})["id"]
    daemon.wait_ended(job)
    assert daemon.output(job) == ["none 3"]

    # As after a restore on a new disk: the job must not run without its variables.
    job = daemon.call("POST", "/v1/runs", {"spec": spec, "origin": {"id": "0" * 32, "nodes": ["n1"]}})["id"]
    assert daemon.wait_ended(job)["replicas"][0]["reason"]["code"] == "secret_unavailable"


@shared
def test_submit_names_run_where_the_job_lacks_what_the_shell_has_also_after_a_login(project, daemon):
    (project.directory / "train.py").write_text("import os; os.environ.get('EPOCHS'); os.environ['HOME']")
    program = project.directory / ".venv/bin/python"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    (project.directory / ".venv/pyvenv.cfg").touch()
    active = {"VIRTUAL_ENV": str(program.parents[1]), "PATH": f"{program.parent}:/usr/bin:/bin"}
    login = {
        "GPULAYER_URL": daemon.url,
        "GPULAYER_TOKEN": daemon.call("POST", "/v1/tokens", {"role": "submit"})["token"],
    }

    def notes(env, *options):
        arguments = ("submit", "--dry-run", "--bundle", ".", *options, "python", "train.py")
        return project.cli(*arguments, env={"PATH": "/usr/bin:/bin"} | env)[2]

    for way in ({}, login):
        assert "gpulayer run" in notes(way | active)
        assert "this shell's EPOCHS; add --env EPOCHS; or, on a node, use `gpulayer run`" in notes(
            way | {"EPOCHS": "3"}
        )
        assert "note" not in notes(way | {"EPOCHS": "3", "OTHER": "1"}, "--env", "EPOCHS")


def test_pipes_stay_exact_through_a_killed_daemon(project, daemon):
    data = random.Random(2).randbytes(12 * 2**20)
    process = project.start("run", "cat", stdin=subprocess.PIPE)

    def feed():
        with process.stdin:
            process.stdin.write(data)

    threading.Thread(target=feed, daemon=True).start()
    first = process.stdout.read(3 * 2**20)
    daemon.restart9()
    assert (first + process.stdout.read() == data, process.wait(SECONDS_MAX)) == (True, 0)


def test_after_a_shutdown_a_checkpoint_resumes_untouched_and_the_queue_has_its_variables(project, daemon):
    broken = project.directory / "saves/checkpoint-2/model.pt"
    broken.parent.mkdir(parents=True)
    broken.write_bytes(b"PK\x03\x04 cut short")
    script = f"echo $WORD $GPULAYER_ATTEMPT >> $0; {UNTIL_GO}"
    resumes = project.queue("--checkpoint", "saves", "sh", "-c", script, "resumes", env={"WORD": "a"})
    once = project.queue("sh", "-c", script, "once", env={"WORD": "b"})
    queued = project.queue("sh", "-c", script, "queued", env={"WORD": "c"})
    assert (project.wait_file("resumes"), project.wait_file("once")) == ("a 1\n", "b 1\n")
    daemon.stop()
    for pid in daemon.shims_on_host():
        os.kill(pid, signal.SIGTERM)
    daemon.wait_nothing_left()
    project.go()
    daemon.start()
    assert [daemon.wait_ended(job)["state"] for job in (resumes, once, queued)] == ["succeeded", "failed", "succeeded"]
    assert [project.wait_file(name) for name in ("resumes", "once", "queued")] == ["a 1\na 2\n", "b 1\n", "c 1\n"]
    assert (broken.read_bytes(), list(daemon.data_dir.rglob("model.pt"))) == (b"PK\x03\x04 cut short", [])
    wait_for(lambda: not stored_origins(daemon))


@shared
def test_a_killed_shim_is_reported_and_is_no_success(project, daemon):
    process = project.start("run", "sh", "-c", "echo ready; sleep 300")
    assert process.stdout.readline() == b"ready\n"
    for pid in daemon.shims_on_host():
        end_process(pid)
    assert process.wait(SECONDS_MAX) == 125


@pytest.mark.full
def test_a_long_outage_never_passes_for_the_end_of_the_input(project, daemon):
    (project.directory / "in").write_bytes(bytes(5_000_000))
    with open(project.directory / "in") as source:
        process = project.start("run", "sh", "-c", f"echo ready; {UNTIL_GO}; wc -c", stdin=source)
    assert process.stdout.readline() == b"ready\n"
    daemon.kill9()
    project.go()
    time.sleep(LEFT_SECONDS_MAX + 10)
    daemon.start()
    assert process.communicate(timeout=SECONDS_MAX)[0] == b"5000000\n"


def test_ctrl_c_arrives_although_the_daemon_has_died_with_it(project, daemon):
    screen = project.screen("exec $GL run sh -c 'trap \"exit 9\" INT; echo ready; while :; do sleep 0.05; done'")
    screen.expect("ready")
    os.kill(daemon.pid, signal.SIGSTOP)
    screen.type("\x03")
    screen.expect("^C")
    daemon.restart9()
    assert screen.exit_code() == 9


@shared
def test_a_script_needs_no_first_line_and_unused_input_is_pointed_out(project):
    (project.directory / "plain").write_text("echo $1")
    (project.directory / "plain").chmod(0o755)
    assert project.run("./plain", "hi") == (0, b"hi\n", "")
    with open(project.directory / "plain") as source:
        assert "no standard input" in project.run("--detach", "cat", stdin=source)[2]


@shared
def test_runs_of_one_script_can_be_told_apart(project, daemon):
    earlier = project.queue("--name", "again", "false")
    assert "job logs again`" in daemon.wait_ended(earlier)["reason"]["hint"]
    project.queue("--name", "again", "sleep", "301")
    project.queue("sleep", "302")
    status = daemon.job(earlier)
    assert [f"job logs {earlier}`" in part["reason"]["hint"] for part in (status, *status["replicas"])] == [True, True]
    project.screen("$GL job list").expect("sleep 301")
