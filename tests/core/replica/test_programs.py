"""Recognising known programs, however they are launched, and the notes that follow from it."""

import shlex
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.replica import command_lint
from gpulayer.core.replica.programs import recognise
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.check import HealthCheck


def service(command: str, **more: Any) -> JobSpec:
    return JobSpec(
        kind="service", name="x", argv=tuple(shlex.split(command)), restart="always", **{"port": True} | more
    )


@pytest.mark.parametrize(
    "launcher",
    [
        "{}",
        "env A=1 {}",
        "env -u PYTHONPATH A=1 {}",
        "timeout -s KILL 1h {}",
        "numactl --cpunodebind 0 --membind=0 {}",
        "sh -c 'exec {}'",
        "bash -lc 'cd /srv && . venv/bin/activate && A=1 {} 2>&1 | tee log'",
        "uv run {}",
        "uv run --frozen {}",
        "uv run --python 3.12 --with vllm --env-file .env -- {}",
        "uvx --from vllm {}",
        "poetry run {}",
        "conda run --no-capture-output -n vllm {}",
        "micromamba run -p /opt/envs/vllm bash -c 'exec {}'",
        """sh -c "exec env A=1 bash -c '{}'" """,
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        "vllm serve model",
        "/opt/venv/bin/vllm serve model",
        "python -m vllm.entrypoints.openai.api_server",
        "/usr/bin/python3.12 -u -X dev -m vllm.entrypoints.cli.main serve model",
        "python /opt/venv/bin/vllm serve model",
    ],
)
def test_vllm_is_recognised_behind_any_launcher(launcher: str, command: str) -> None:
    [found] = recognise(shlex.split(launcher.format(command)))
    assert (found.program.name, found.program.needs_indices, found.check) == ("vLLM", True, "--check /health")


@pytest.mark.parametrize(
    "command",
    [
        "python serve.py --backend vllm",
        "python -u serve.py vllm serve",
        "python vllm.py",
        "python -m pip install vllm",
        "python -c vllm",
        "uv pip install vllm",
        "uv run --with vllm python serve.py",
        "conda run -n deepspeed python train.py",
        "conda install deepspeed",
        "echo vllm serve",
        "docker run --rm vllm/vllm-openai",
        "bash vllm",
        "sh -c 'vllm \"'",
    ],
)
def test_a_mere_mention_is_not_recognised(command: str) -> None:
    assert recognise(shlex.split(command)) == ()


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("uvx vllm@0.9.2 serve m", "--check /health"),
        ("python -m sglang.launch_server --model-path m", "--check /health_generate --check-timeout 30s"),
        ("sglang serve --model-path m", "--check /health_generate --check-timeout 30s"),
        ("./build/bin/llama-server -m m.gguf", "--check /health"),
        ("text-generation-launcher --model-id m", "--check /health"),
        ("sh -c 'OLLAMA_HOST=$HOST:$PORT exec ollama serve'", "--check /api/version"),
        ("tritonserver --model-repository /models", "--check /v2/health/ready"),
    ],
)
def test_a_known_server_without_a_check_gets_a_suggestion(command: str, options: str) -> None:
    suggestion = command_lint.missing_check(service(command))
    assert suggestion is not None
    assert suggestion.instead == f"add {options}"
    assert command_lint.missing_check(service(command, check=HealthCheck(path="/ready"))) is None
    assert command_lint.missing_check(service(command, port=False)) is None


@pytest.mark.parametrize("command", ["vllm bench serve", "vllm serve m --headless", "ollama pull m", "deepspeed a.py"])
def test_a_command_that_serves_no_http_gets_no_suggestion(command: str) -> None:
    assert command_lint.missing_check(service(command)) is None


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("deepspeed --num_gpus 1 train.py", "--num_gpus"),
        ("deepspeed --master_port 29501 --no_local_rank --num_gpus=2 train.py", "--num_gpus"),
        ("sh -c 'exec uv run deepspeed --include localhost:0 train.py'", "--include"),
        ("python -m deepspeed.launcher.runner -e localhost:1 train.py", "-e"),
        ("accelerate launch --gpu_ids 0,1 train.py", "--gpu_ids"),
        ("env -u CUDA_VISIBLE_DEVICES python train.py", "env -u"),
        ("sh -c 'unset CUDA_VISIBLE_DEVICES; exec python train.py'", "unset"),
        ("docker run --rm --gpus all image", "--gpus all"),
        ("docker run --rm --gpus device=0 image", "--gpus device=0"),
    ],
)
def test_a_launcher_that_overrides_the_visible_devices_is_noted(command: str, named: str) -> None:
    [trap] = command_lint.at_submit(service(command))
    assert named in trap.what


@pytest.mark.parametrize(
    "command",
    [
        "deepspeed train.py --num_gpus 2",
        "deepspeed --no_local_rank train.py -i input",
        "deepspeed --num_nodes 1 train.py",
        "sh -c 'deepspeed --include localhost:$GPULAYER_GPU_INDICES train.py'",
        "accelerate launch --gpu_ids all train.py",
        "docker run --rm --gpus all -e CUDA_VISIBLE_DEVICES image",
    ],
)
def test_a_launcher_that_keeps_the_visible_devices_is_not_noted(command: str) -> None:
    assert command_lint.at_submit(service(command)) == ()


@given(
    st.lists(st.sampled_from(["", "-", "-c", "-m", "sh", "env", "uv", "python", "ds", "-i", "vllm", "'"]), min_size=1)
)
def test_no_command_makes_the_recogniser_raise(argv: list[str]) -> None:
    for found in recognise(argv):
        assert isinstance(found.check + found.gpu_option, str)
