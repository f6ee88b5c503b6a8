"""What holds for a process holds for a container."""

import json
import os
import signal
import subprocess

import pytest

from tests.containers.engines import SERVE, get
from tests.integration.daemon import children, is_alive, living, read, wait_for

pytestmark = pytest.mark.full


def run(node, image, *arguments):
    return node.cli("submit", "--image", image, *arguments)


def shell(node, image, line, *options):
    done = run(node, image, *options, "--", "sh", "-c", line)
    assert done.returncode == 0, done.stderr
    return done.stdout


def processes_with(text):
    return [pid for pid in living() if text.encode() in read(f"/proc/{pid}/cmdline")]


def test_a_service_is_checked_served_updated_entered_and_cancelled(node, publish, registry):
    first, second = (publish(f"web:{version}", version=version) for version in "12")
    options = ("--service", "--name", "web", "--check", "/index.html", "--expose", "--public")
    assert (done := run(node, first, *options, "--", *SERVE)).returncode == 0, done.stderr
    replica = node.replica("web")
    assert (replica["endpoint_verified"], get(replica["endpoint"])) == (True, "1")
    assert read(f"/proc/{replica['pid']}/comm") == b"httpd\n"
    assert node.job("web")["image"] == {"reference": first, "digest": registry.digest(first)}
    url = node.client().job("web").url().removeprefix("http://")
    assert get(url) == "1"
    assert node.differences() == []

    assert node.cli("job", "update", "web", "--image", second, "--min-healthy", "0s").returncode == 0
    wait_for(lambda: get(url) == "2")  # the old instance serves until every gateway knows of the switch
    entered = node.cli("job", "exec", "web", "--", "sh", "-c", "cat /www/index.html -; echo $PORT; exit 3", stdin="+")
    port = node.replica("web")["endpoint"].rpartition(":")[2]
    assert (entered.returncode, entered.stdout) == (3, f"2+{port}\n")

    assert node.cli("job", "cancel", "web").returncode == 0
    node.wait_nothing_left()
    assert (node.engine.containers(), node.differences()) == ([], [])


def test_output_and_exit_codes_pass_through(node, image):
    for code in (0, 7, 125, 137):
        done = run(node, image, "--", "sh", "-c", f"echo out; echo err >&2; exit {code}")
        assert (done.returncode, done.stdout) == (code, "out\n")
        assert "err\n" in done.stderr
        assert "background" not in done.stderr


def test_a_command_replaces_the_entry_point_and_options_are_its_arguments(node, publish):
    greeter = publish("greeter:1", 'ENTRYPOINT ["sh", "-c", "echo $PWD $0"]', 'CMD ["world"]', "WORKDIR /www")
    assert run(node, greeter).stdout == "/www world\n"
    assert run(node, greeter, "--", "--loud").stdout == "/www --loud\n"
    assert run(node, greeter, "--", "pwd").stdout.endswith("/work\n")
    assert run(node, greeter, "--workdir", "/bin", "--", "pwd").stdout == "/bin\n"
    assert "to ship local files" in run(node, greeter, "--workdir", ".", "--", "pwd").stderr
    assert "greeter" in {job["name"] for job in node.call("GET", "/v1/jobs?state=all")["jobs"]}


def test_variables_arrive_unchanged_and_are_on_no_command_line(node, image):
    env = {
        "TOKEN": " s3cret #'\"$x= ",
        "PEM": "s3cret\n two\r\n",
        "BIG": "s3cret" * 20000,
        "DOCKER_HOST": "s3cret",
        "E": "",
    }
    line = "for name in TOKEN PEM BIG DOCKER_HOST E OF_NODE; do printenv $name; done >seen; mv seen env; sleep 1000"
    job = node.batch(["sh", "-c", line.replace("printenv $name", "eval 'echo \"$'$name'\"'")], image=image, env=env)
    sandbox = node.wait_replica(job, lambda replica: replica["pid"])["sandbox"]
    seen = wait_for(lambda: read(f"{sandbox}/work/env")).decode()
    assert seen == "".join(f"{value}\n" for value in (*env.values(), "n"))
    assert (processes_with("s3cret"), [call for call in node.engine.calls() if "s3cret" in call]) == ([], [])


def test_a_variable_that_would_reconfigure_the_engine_is_refused(node, image):
    ended = node.wait_ended(node.batch(["true"], image=image, env={"LD_PRELOAD": "a\nb"}))
    assert "LD_PRELOAD also configures the container engine" in ended["reason"]["text"]


def test_volumes_and_shared_memory(node, image):
    line = 'cd "$GPULAYER_VOLUME_MODELS"; cat weights; touch new 2>/dev/null && echo wrote; true'
    assert shell(node, image, line, "--volume", "models:ro") == "heavy\n"
    assert shell(node, image, line, "--volume", "models") == "heavy\nwrote\n"
    size = "df -m /dev/shm | awk 'NR == 2 { print $2 }'"
    assert shell(node, image, size, "--shm-size", "300MiB") == "300\n"
    assert int(shell(node, image, size)) == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2**21
    assert shell(node, image, "ls $GPULAYER_SANDBOX") == "result\nwork\n", "the shim's socket must stay outside"


def test_bundle_setup_reuse_and_cp_work_for_an_unprivileged_image(node, publish, tmp_path):
    unprivileged = publish("user:1", "USER 1234")
    (tmp_path / "code/out").mkdir(parents=True)
    (tmp_path / "code/line").write_text("set up\n")
    options = ("--name", "kept", "--bundle", str(tmp_path / "code"), "--reuse", "key", "--setup", "cat line >>out/all")
    for count in (1, 2):
        assert shell(node, unprivileged, "id -u; cat out/all", *options) == "1234\n" + "set up\n" * count
        node.wait_nothing_left()
    assert node.cli("job", "cp", "kept:out/all", str(tmp_path / "all")).returncode == 0
    assert (tmp_path / "all").read_text() == "set up\n" * 2


def test_a_stop_runs_the_pre_stop_command_and_signals_the_process_group(node, image):
    line = (
        "(trap 'echo child; exit' USR1; while :; do sleep 1; done) & trap 'wait; echo main; exit 4' USR1; echo up; wait"
    )
    job = node.batch(["sh", "-c", line], image=image, stop_signal="USR1", pre_stop="cat /www/index.html; echo")
    wait_for(lambda: node.replica(job)["pid"] and node.output(job))
    node.cancel(job)
    assert node.wait_ended(job)["replicas"][0]["last_exit"]["code"] == 4
    assert [line for line in node.output(job) if "signal" not in line] == ["up", "1", "child", "main"]


@pytest.mark.parametrize(("trap", "number"), [("", signal.SIGTERM), ("trap '' TERM;", signal.SIGKILL)])
def test_a_run_ends_by_its_signal_or_after_the_grace_period(node, image, trap, number):
    job = node.batch(["sh", "-c", f"{trap} echo up; sleep 1000"], image=image, stop_grace_seconds=1)
    wait_for(lambda: node.replica(job)["pid"] and node.output(job))
    node.cancel(job)
    assert node.wait_ended(job)["replicas"][0]["last_exit"]["signal"] == number
    assert node.engine.containers() == []


def test_a_check_command_runs_inside_and_a_hanging_one_is_ended(node, image):
    check = {"command": "test -e /www/index.html && test ! -e hang || sleep 4321", "interval_seconds": 0.5}
    job = node.submit(
        ["sleep", "1000"], image=image, port=False, check=check | {"timeout_seconds": 3, "unready_after": 1}
    )
    node.wait_ready(job)
    assert node.cli("job", "exec", job, "--", "touch", "hang").returncode == 0
    first = wait_for(lambda: [pid for pid in processes_with("sleep\x004321")])
    node.wait_replica(job, lambda replica: replica["state"] == "unready")
    wait_for(lambda: not any(map(is_alive, first)))


def test_an_interrupted_exec_leaves_no_process_in_the_container(node, image):
    node.wait_ready(job := node.submit(SERVE, image=image))
    command = [*node.command, "job", "exec", job, "--", "sh", "-c", "trap '' HUP; /bin/sleep 8765; true"]
    with subprocess.Popen(
        command, env=node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}, stdin=subprocess.DEVNULL
    ) as client:
        try:
            wait_for(lambda: processes_with("sleep\x008765"))
            assert node.differences() == []
        finally:
            client.kill()
    wait_for(lambda: not processes_with("sleep\x008765"))
    assert node.replica(job)["run"] == 1


def test_a_held_replica_is_entered_in_a_new_container(node, image):
    node.wait_ready(job := node.submit(SERVE, image=image, env={"A": "b"}))
    assert node.cli("job", "hold", job).returncode == 0
    assert node.engine.containers() == []
    entered = node.cli("job", "exec", job, "--", "sh", "-c", "cat /www/index.html; echo $A | tee note; exit 5")
    assert (entered.returncode, entered.stdout, node.engine.containers()) == (5, "1b\n", [])
    assert node.cli("job", "release", job).returncode == 0
    node.wait_ready(job)
    assert node.cli("job", "exec", job, "--", "cat", "note").stdout == "b\n"


def test_a_container_survives_a_daemon_restart_and_is_restarted_after_a_crash(node, image):
    (endpoint,) = node.wait_ready(job := node.submit(SERVE, image=image))
    pid, containers = node.replica(job)["pid"], node.engine.containers()
    node.kill9()
    assert get(endpoint) == "1"
    assert node.start().wait_ready(job) == [endpoint]
    assert node.cli("job", "exec", job, "--", "true").returncode == 0
    assert (node.replica(job)["pid"], node.engine.containers(), node.differences()) == (pid, containers, [])
    os.kill(pid, signal.SIGKILL)
    replica = node.wait_replica(job, lambda replica: replica["run"] == 2 and replica["state"] == "ready")
    assert (replica["restarts"], replica["last_exit"]["code"]) == (1, 137)


@pytest.mark.parametrize("victims", ["shim", "client", "shim client", "daemon shim client"])
def test_no_container_outlives_its_supervisors(node, image, victims):
    job = node.submit(["sh", "-c", "trap '' TERM; sleep 1000"], image=image, port=False, restart="never")
    node.wait_ready(job)
    replica = node.replica(job)
    shim = json.loads(read(f"{replica['sandbox']}/shim.json"))["pid"]
    (client,) = (pid for pid in children(shim) if b"\0run\0--rm\0" in read(f"/proc/{pid}/cmdline"))
    if "daemon" in victims:
        node.kill9()
    for pid in ({"shim": shim, "client": client}[name] for name in victims.split() if name != "daemon"):
        os.kill(pid, signal.SIGKILL)
    if "daemon" in victims:
        node.start()
    assert node.wait_ended(job)["state"] == "failed"
    assert not is_alive(replica["pid"])


def test_the_shim_enforces_the_timeout_without_daemon_and_engine(node, image):
    job = node.batch(["sh", "-c", "trap '' TERM; sleep 1000"], image=image, timeout_seconds=4, stop_grace_seconds=0.5)
    pid = node.wait_replica(job, lambda replica: replica["pid"])["pid"]
    node.kill9()
    node.engine.hang("kill", "stop", "rm")
    wait_for(lambda: not is_alive(pid))
    assert node.start().wait_ended(job)["reason"]["code"] == "timeout"


def test_a_missing_program_is_a_bad_command(node, image):
    reason = node.wait_ended(node.batch(["nope"], image=image))["reason"]
    assert (reason["code"], "No such file" in reason["text"]) == ("bad_command", True)


def test_a_local_run_needs_no_daemon(site, image):
    daemon = site.node()
    daemon.stop()
    done = run(daemon, image, "--target", "local", "--", "cat", "/www/index.html")
    assert (done.returncode, done.stdout.strip(), daemon.engine.containers()) == (0, "1", [])
    assert f"pulling {image}" in done.stderr


def test_the_tasks_of_an_array_each_get_a_container(node, image):
    output = shell(node, image, "echo $GPULAYER_INDEX", "--completions", "6", "--parallelism", "3", "--name", "sweep")
    status = node.job("sweep")
    assert (status["tasks"]["succeeded"], node.output("sweep", "replica=4")) == (6, ["4"]), output


def test_a_container_gets_the_limits_and_reports_an_out_of_memory_kill(node, image):
    files = " ".join(
        f"/sys/fs/cgroup/{each}" for each in ("pids.max", "pids/pids.max", "cpu.max", "cpu/cpu.cfs_quota_us")
    )
    said = shell(node, image, f"cat {files} 2>/dev/null; true", "--pids-limit", "37", "--cpu-limit", "0.5")
    assert said.split()[:2] == ["37", "50000"]
    # The ulimit protects the machine if the limit under test fails.
    job = node.batch(["sh", "-c", "ulimit -v 1000000; sleep 1; exec tail /dev/zero"], image=image, memory_limit_mib=32)
    reason = node.wait_ended(job)["reason"]
    # The engine may remove the container's cgroup before the shim has read it.
    assert reason["code"] == "out_of_memory" or "probably at its memory limit of 32MiB" in reason["hint"]


def test_a_container_gets_the_limit_of_the_memory_policy(node, image):
    node.client().set_policy(limit_memory=True)
    job = node.batch(["sh", "-c", "sleep 1; head -c 500m /dev/zero | tail"], image=image, memory_mib=32)
    reason = node.wait_ended(job)["reason"]
    node.client().set_policy(limit_memory=False)
    assert "32MiB" in reason["text"] + reason["hint"]
    assert "--memory SIZE" in reason["hint"]


def test_an_unprivileged_image_can_replace_its_result(node, publish):
    script = "echo {} > $GPULAYER_RESULT.new; mv $GPULAYER_RESULT.new $GPULAYER_RESULT"
    assert node.wait_ended(node.batch(["sh", "-c", script], image=publish("user:1", "USER 1234")))["result"] == {}
