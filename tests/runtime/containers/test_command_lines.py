"""The command lines of podman and Docker, for each kind of node and job."""

import pytest
from msgspec.structs import replace

from gpulayer.model.errors import InvalidRequest
from gpulayer.runtime.containers.commands import ContainerSpec, Engine, Mount, needs_group, streams_of_session
from gpulayer.shim.account import Account
from gpulayer.shim.containers import Mark

PODMAN = Engine(kind="podman", path="podman", owner="gpu1", env={"HOME": "/root"})
DOCKER = replace(PODMAN, kind="docker", path="docker")
ANN = Account("ann", 1001, 1002, (44, 45), "", "/bin/sh")
SPEC = ContainerSpec(
    mark=Mark(7, "run-1"),
    image="sha256:1",
    job="train.0",
    env={"A": "1"},
    mounts=(),
    workdir=None,
    shm_mib=64,
    stop_signal="TERM",
    stop_grace_seconds=30.0,
)
AMD = {"device_files": ("/dev/kfd",), "device_groups": (0, 110)}
USER = {"uid": 1000, "gid": 100, "groups": (27,)}
RUNS = {
    "podman with an init": (replace(PODMAN, init_path="/bin/init"), {}),
    "podman without a pids controller": (replace(PODMAN, limits_pids=False), {}),
    "limits": (
        replace(PODMAN, limits_pids=False),
        {"pids_limit": 50, "memlock_bytes": -1, "memory_limit_mib": 512, "cpu_limit_milli": 1500},
    ),
    "rootless podman": (replace(PODMAN, **USER), {}),
    "rootless podman with devices": (replace(PODMAN, **USER), AMD),
    "podman as root with devices": (replace(PODMAN, groups=(27,)), AMD),
    "docker": (DOCKER, {}),
    "docker for a user with devices": (replace(DOCKER, **USER), AMD),
    "GPUs by CDI": (PODMAN, {"nvidia_uuids": ("GPU-a", "GPU-b")}),
    "GPUs by the hook": (
        DOCKER,
        {"nvidia_uuids": ("GPU-a", "GPU-b"), "uses_cdi": False, "open_device_files": ("/dev/nvidia0",)},
    ),
    "the hook without GPUs": (DOCKER, {"uses_cdi": False}),
    "podman for an account": (replace(PODMAN, account=ANN, run_args=("--cap-add=IPC_LOCK",)), AMD),
    "docker for an account": (replace(DOCKER, account=ANN), AMD),
    "mounts": (PODMAN, {"mounts": (Mount("/a", "/b"), Mount('/c,"d', "/e", True)), "workdir": "/b"}),
}


def test_each_setting_changes_only_its_own_options(snapshot):
    plain = PODMAN.run(SPEC, ["python", "train.py"])
    lines = [*plain.argv, repr(plain.env), repr(plain.env_file)]
    for name, (engine, changes) in RUNS.items():
        run = engine.run(replace(SPEC, **changes), ["python", "train.py"])
        lines.append(f"# {name}")
        lines += [f"- {each}" for each in plain.argv[1:] if each not in run.argv]
        lines += [f"+ {each}" for each in run.argv[1:] if each not in plain.argv]
        if run.env_file != plain.env_file:
            lines.append(repr(run.env_file))
    assert "\n".join(lines) == snapshot


@pytest.mark.parametrize("argv", [[], ["--port", "80"]])
def test_arguments_without_a_program_go_to_the_images_entry_point(argv):
    run = PODMAN.run(SPEC, argv, streams=streams_of_session(has_terminal=False))
    assert run.argv[run.argv.index("--interactive") :] == ["--interactive", "--", "sha256:1", *argv]


def test_a_command_without_variables_needs_no_file():
    run = PODMAN.exec("run-1", ["sh"], {}, streams=streams_of_session(has_terminal=True))
    streams = ["--interactive", "--tty", "--detach-keys=ctrl-^,ctrl-^,ctrl-^,ctrl-@"]
    assert run == (["podman", "exec", *streams, "--", "run-1", "sh"], {"HOME": "/root"}, "")


@pytest.mark.parametrize("value", ["a\nb", "a\rb", "é" * 31 * 1024], ids=["newline", "return", "long"])
def test_a_value_that_the_file_cannot_hold_goes_through_the_clients_environment(value):
    run = PODMAN.exec("run-1", ["sh"], {"A": "1", "KEY": value})
    argv = ["podman", "exec", "--env-file=/dev/fd/3", "--env=KEY", "--", "run-1", "sh"]
    assert run == (argv, {"HOME": "/root", "KEY": value}, "A=1\n")


@pytest.mark.parametrize("name", ["HOME", "LD_PRELOAD", "https_proxy"])
def test_a_jobs_variable_never_configures_the_engine(name):
    with pytest.raises(InvalidRequest) as caught:
        PODMAN.exec("run-1", ["sh"], {name: "a\nb"})
    text = f"env: {name} also configures the container engine, so its value must be one line of at most 60 KiB"
    assert (caught.value.message, caught.value.hint) == (text, "use another name, or put the value into a file")


def test_no_variable_of_an_account_reaches_the_client():
    with pytest.raises(InvalidRequest, match="under an account, the value of KEY must be one line") as caught:
        replace(PODMAN, account=ANN).exec("run-1", ["sh"], {"KEY": "a\nb"})
    assert caught.value.hint == "encode the value with base64, or put it into a file"


def test_privileged_arguments_refuse_a_job_that_has_an_account():
    with pytest.raises(InvalidRequest, match="has --privileged, which gives a job more rights") as caught:
        replace(PODMAN, account=ANN, run_args=("--privileged",)).run(SPEC, ["sh"])
    assert caught.value.hint == "run the job without --image, or remove that argument"


@pytest.mark.parametrize(("mode", "expected"), [(0o666, False), (0o664, True), (0o660, True), (None, False)])
def test_a_device_needs_a_group_unless_everyone_may_read_and_write_it(tmp_path, mode, expected):
    if mode is not None:
        (tmp_path / "kfd").touch()
        (tmp_path / "kfd").chmod(mode)
    assert needs_group(str(tmp_path / "kfd")) is expected
