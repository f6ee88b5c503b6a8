"""What a run's container gets from its job and its node: command, directories, devices and secrets."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.runtime.containers.client import LocalImage
from gpulayer.runtime.containers.commands import Engine
from gpulayer.runtime.process.start import container
from gpulayer.runtime.process.start.container import RunContainer
from gpulayer.shim.account import Account

PODMAN = Engine(kind="podman", path="podman", owner="gpu1", env={})
DOCKER = replace(PODMAN, kind="docker", path="docker")
ANN = Account("ann", 1001, 1002, (), "", "/bin/sh")
IMAGE = LocalImage(id="sha256:1", digests=(), user="", entry_point=("serve",), command=("--default",))
ENV = {"GPULAYER_RUN_ID": "r1", "GPULAYER_SANDBOX": "/s", "PORT": "80", "TOKEN": "t"}


@pytest.fixture
def make(tmp_path, monkeypatch):
    root = tmp_path.resolve()
    (root / "work/own").mkdir(parents=True)
    (root / "kfd").touch(mode=0o600)
    monkeypatch.setattr(container, "nvidia_files", lambda _, reading: [f"/dev/{reading}"])

    def make(engine=PODMAN, account=None, gpus=(), volumes=(), weights=(), rdma=(), problems=None, **fields):
        monkeypatch.setattr(container, "rdma_files", lambda _: rdma)
        inventory = SimpleNamespace(
            device=lambda uuid: SimpleNamespace(kind="cuda" if uuid.startswith("GPU-") else "rocm"),
            device_files=lambda uuid: [str(root / "kfd")] if uuid == "amd" else [],
            reading=lambda _: "nvidia0",
        )
        secret_files = SimpleNamespace(write=lambda _, values: f"/secrets/{'+'.join(values)}")
        context = SimpleNamespace(
            id=AttemptId(ReplicaId("j-1", 2), 1),
            directory=root,
            content={},
            shares=[SimpleNamespace(uuid=uuid) for uuid in gpus],
            runs_as=SimpleNamespace(account=account),
            node=SimpleNamespace(volumes={"data": "/data", "out": "/out"}),
            sources=SimpleNamespace(images=SimpleNamespace(engine=engine, secret_files=secret_files)),
            host=SimpleNamespace(
                sandboxes=SimpleNamespace(work=lambda _: root / "work"), devices=SimpleNamespace(inventory=inventory)
            ),
            weight_directories=lambda _: [str(root / each) for each in weights],
        )
        limits = dict.fromkeys(("memory_limit_mib", "cpu_limit_milli", "pids_limit")) | fields.pop("limits", {})
        names = [each.partition(":")[0] for each in volumes]
        spec = dict.fromkeys(("timeout_seconds", "workdir", "bundle", "reuse", "setup", "cache"))
        spec |= {"secrets": (), "interactive": False, "stateful": False, "argv": ("bash",), "shm_size_mib": 64}
        spec |= {"env_with_secrets": ()}
        spec |= {"stop_signal": "TERM", "stop_grace_seconds": 30}
        requirements = SimpleNamespace(volumes=volumes, volume_names=names, **limits)
        order = SimpleNamespace(job_name="train", spec=SimpleNamespace(requirements=requirements, **spec | fields))
        problems = {"data": ""} if problems is None else problems
        return RunContainer(context, order, image="img", run_id="r1", shim_pid=7, env=ENV, volume_problems=problems)

    return make


def test_each_setting_of_a_job_changes_only_its_own_part_of_the_request(make, tmp_path, snapshot):
    cases = [
        ([], {}),
        (["--port=$PORT"], {"bundle": "b"}),
        ([], {"reuse": "r"}),
        ([], {"stateful": True}),
        (["org/model", "$PORT"], {}),
        (["own/script"], {}),
        (["org/model"], {"workdir": "/app"}),
        ([], {"secrets": ("TOKEN",)}),
        (["bash"], {"secrets": ("TOKEN",)}),
        (["bash"], {"interactive": True}),
        (["setup"], {"interactive": True}),
        (["bash"], {"timeout_seconds": 60, "weights": ("w",)}),
        (["bash"], {"volumes": ("data:ro", "out", "absent")}),
        ([], {"volumes": ("data",), "account": ANN}),
        (["bash"], {"gpus": ("GPU-a",)}),
        (["bash"], {"gpus": ("GPU-a",), "engine": DOCKER}),
        (["bash"], {"gpus": ("amd",), "account": ANN}),
        (["bash"], {"limits": {"memory_limit_mib": 512, "cpu_limit_milli": 500, "pids_limit": 9}}),
    ]

    def lines_of(request):
        lines = [*request.pop("argv"), *request.pop("env_file").split(), *(f"{k}: {v}" for k, v in request.items())]
        return [each.replace(str(tmp_path.resolve()), "SANDBOX") for each in lines]

    plain = lines_of(make().start_request(["bash"], IMAGE))
    lines = list(plain)
    for argv, settings in cases:
        changed = lines_of(make(**settings).start_request(argv, IMAGE))
        lines.append(f"# {argv} with {', '.join(settings) or 'no settings'}")
        lines += [f"- {each}" for each in plain if each not in changed]
        lines += [f"+ {each}" for each in changed if each not in plain]
    assert "\n".join(lines) == snapshot


def test_each_refusal_names_its_remedy(make, tmp_path, snapshot):
    cases = [
        {"engine": None},
        {"gpus": ("unknown",)},
        {"gpus": ("amd",), "account": ANN, "engine": DOCKER},
        {"volumes": ("data",), "account": ANN, "problems": {}},
        {"volumes": ("data",), "account": ANN, "workdir": "/data"},
        {"secrets": ("TOKEN",)},
    ]
    lines = []
    for settings in cases:
        with pytest.raises(GpulayerError) as caught:
            make(**settings).start_request([], replace(IMAGE, entry_point=(), command=()))
        lines += [caught.value.message.replace(str(tmp_path.resolve()), "/dev"), f"  hint: {caught.value.hint}"]
    assert "\n".join(lines) == snapshot


@pytest.mark.parametrize(
    ("rdma", "run_args", "expected"),
    [
        ((), (), []),
        (("/dev/uverbs0",), (), ["--ulimit", "--device"]),
        (("/dev/uverbs0",), ("--volume=/dev/infiniband",), ["--ulimit"]),
        (("/dev/uverbs0",), ("--label=memlock",), ["--device"]),
    ],
)
def test_rdma_is_passed_unless_the_nodes_own_arguments_mention_it(make, rdma, run_args, expected):
    argv = make(replace(PODMAN, run_args=run_args), rdma=rdma).start_request(["bash"], IMAGE)["argv"]
    options = [each.partition("=")[0] for each in argv]
    assert [each for each in options if each in ("--ulimit", "--device")] == expected


@pytest.mark.parametrize("is_running", [True, False])
def test_a_session_between_two_runs_has_its_own_container(make, is_running):
    request = make().session_request(is_running, ["ls"], {"A": "1"}, has_terminal=False)
    argv, id = request["argv"], request["exec_id"]
    assert (argv[1], request["has_own_container"]) == (("exec", False) if is_running else ("run", True))
    assert any(each.startswith("--name=") and each.endswith(f"r1-{id}") for each in argv) != is_running
    assert ("PORT=80" in request["env_file"].split(), "A=1" in request["env_file"].split()) == (not is_running, True)
    assert (id in request["env_file"], "--interactive" in argv, list(request["env"].values())) == (True, True, ["1"])


def test_a_session_needs_a_program(make):
    with pytest.raises(GpulayerError, match="'--help' is not a program") as caught:
        make().session_request(True, ["--help"], {}, has_terminal=False)
    assert caught.value.hint == "name a program that the image has"
