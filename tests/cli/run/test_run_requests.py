"""The job that `gpulayer run` makes of its arguments, with a scripted cluster."""

from types import SimpleNamespace

import pytest

from gpulayer.cli.commands.run import run as run_command
from gpulayer.cli.run import command, default_gpu
from gpulayer.client import requests
from gpulayer.client.run import origin
from gpulayer.client.run.programs import NOT_EXECUTABLE, NOT_FOUND
from gpulayer.model.errors import InvalidRequest, NotFound, Refused, Unreachable
from tests.cli import transcripts
from tests.cli.statuses import BATCH_JOB, QUEUED
from tests.cli.transcripts import InTurn
from tests.eager import replace_everywhere

shown = transcripts.shown

HERE = {"node": "gpu1", "lacks": None, "has_gpus": True, "reason": ""}
ELSEWHERE = {"node": "gpu2", "lacks": "directory", "has_gpus": True, "reason": "it lacks this directory"}


@pytest.fixture
def run(shown, monkeypatch, tmp_path):
    (tmp_path / "pyproject.toml").touch()
    monkeypatch.chdir(tmp_path)
    for name in ("GPULAYER_JOB_ID", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    replace_everywhere(monkeypatch, "gpulayer.cli.run.streams.own_streams", lambda: "ours")
    replace_everywhere(
        monkeypatch,
        "gpulayer.cli.run.logout.protect_job",
        lambda client, connection: shown.remark("protects it from a logout"),
    )
    replace_everywhere(
        monkeypatch,
        "gpulayer.cli.run.follow.follow",
        lambda client, job, run, seconds, **_: shown.remark(f"follows {seconds}") or 7,
    )
    monkeypatch.setattr(
        origin, "dry_run", lambda *_: {"fits": True, "replicas": [], "summary": "it fits", "outlook": None}
    )

    def show(line="train", *, nodes=(HERE,), response=None, has_input=False, remark="", **options):
        def submit(transport, run, nodes, begin, *_):
            spec = run.request.spec
            shown.remark(
                f"-> submits gpus_milli={spec.requirements.gpus_milli} env={spec.env} forced={run.forced_variables} "
                f"streams={run.streams} has_snapshot={run.snapshot is not None} {begin=!s}"
            )
            return response or BATCH_JOB | {"notes": []}

        cluster = shown.handle(
            find_nodes=nodes, submit=submit, fits={"nodes": []}, quiet=["find_nodes", "submit", "fits"]
        )
        monkeypatch.setattr(origin, "find_nodes", cluster.find_nodes)
        monkeypatch.setattr(origin, "submit", cluster.submit)
        monkeypatch.setattr(command, "has_waiting_input", lambda: has_input)
        connection = SimpleNamespace(client=lambda: SimpleNamespace(_transport=None, fits=cluster.fits))
        with shown.case(f"{line} {options or ''} {remark}".strip()):
            shown.returns(run_command(*line.split(), connection=connection, **options))

    return show


def test_a_job_gets_one_gpu_and_the_shells_streams_unless_its_options_differ(shown, run, monkeypatch):
    run(wait="2m", response=BATCH_JOB | {"warning": QUEUED, "notes": ["a note"]})
    run(gpus="2")
    run(accelerator="cpu")
    run(nodes=[HERE | {"has_gpus": False}, ELSEWHERE], remark="with GPUs only elsewhere")
    run(nodes=[HERE | {"has_gpus": False}], gpu_model=["A100"], remark="without GPUs")
    run(completions=3, has_input=True)
    run(detach=True)
    run(detach=True, snapshot=True)
    run(detach=True, json=True)
    run(begin="2099-01-01T02:00", timezone="UTC")
    run(dry_run=True)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    run(remark="in a shell that chooses a GPU")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.setenv("LEVEL", "3")
    run(env=["LEVEL", "A=1"])
    for needs_it in (True, False):
        replace_everywhere(
            monkeypatch, "gpulayer.cli.run.default_gpu.models_need_the_gpu", lambda *_, answer=needs_it: answer
        )
        run(uses=["qwen"], nodes=[HERE, ELSEWHERE], remark=f"and the model needs the GPU: {needs_it}")
    assert shown.text == shown.snapshot


def test_a_mistake_is_refused_before_a_submit_and_exits_as_in_a_shell(shown, run):
    run("", remark="no command")
    run("A=1 train")
    run("./a=1 --in=/dev/fd/0 /dev/fd/x /tmp/63", dry_run=True)
    run("train --in=/dev/fd/63")
    run(timezone="UTC")
    run(json=True)
    run(snapshot=True, no_snapshot=True)
    run(dry_run=True, nodes=Unreachable("no daemon"), remark="without a daemon")
    run(response=InvalidRequest("train: command not found", hint="check it", code=NOT_FOUND), remark="is missing")
    run(response=InvalidRequest("train: permission denied", code=NOT_EXECUTABLE), remark="is not executable")
    run(response=Refused("no node sees it", code=origin.NOT_SHARED), detach=True, remark="in a private directory")
    run(response=KeyboardInterrupt(), remark="and Ctrl-C")
    assert shown.text == shown.snapshot


FOR_MODELS = Refused("the job and its models do not fit together", field="uses")


@pytest.mark.parametrize(
    ("dry_runs", "is_pending", "gpus", "expected"),
    [
        ([FOR_MODELS, {}], False, 9, True),
        ([FOR_MODELS, FOR_MODELS], False, 1, False),
        ([Refused("over the quota", field="gpus"), {}], False, 1, False),
        ([{}], False, 1, False),
        ([{}], True, 1, True),
        ([{}], True, 2, False),
    ],
)
def test_a_job_does_without_its_default_gpu_only_if_its_models_need_it(
    shown, monkeypatch, dry_runs, is_pending, gpus, expected
):
    def job(name):
        model = {"id": "j-qwen", "pending_weights": is_pending, "gateway": {"models": ["qwen"]}}
        status = NotFound("no such model") if name == "gone" else model
        return shown.handle(status=status)

    monkeypatch.setattr(origin, "dry_run", shown.handle(dry_run=InTurn(*dry_runs)).dry_run)
    client = shown.handle({"_transport": None}, job=job, status={"gpus": [{"all": gpus}]})
    wanted = origin.Run(requests.batch(["eval"], uses=["qwen", "alias", "gone"]), None)
    assert default_gpu.models_need_the_gpu(client, wanted, wanted, [HERE]) is expected
