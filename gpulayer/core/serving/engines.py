"""The declaration of an inference engine, and the built-in ones. Users declare others in TOML (docs/serve.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

from msgspec import Meta, Struct

from gpulayer.model.model_facts import Format, Task

INSTALLED = "installed"
"""The value of the node label that has an engine's name."""


class Engine(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Commands and arguments are shell text with placeholders, such as {model}."""

    name: Annotated[str, Meta(pattern="^[a-z0-9][a-z0-9.-]{0,39}$")]
    command: str
    formats: tuple[Format, ...] = ("safetensors", "pytorch")
    tasks: dict[Task, str] = {}
    """The tasks that it serves, with their further arguments. Empty: all."""
    accelerators: tuple[Literal["cuda", "rocm", "cpu"], ...] = ("cuda", "rocm", "cpu")
    """Where it is chosen without --engine."""
    program: str = ""
    """A node that has it on its PATH gets the engine's label."""
    images: dict[Literal["cuda", "rocm", "cpu"], str] = {}
    packages: str = ""
    """An environment with these wheels is installed for NVIDIA GPUs and CPUs."""
    cuda: str = ""
    """The lowest CUDA version that its images and packages need of the driver, such as `12.8`."""
    compute_capability: str = ""
    """The lowest compute capability that its images and packages need of an NVIDIA GPU, such as `8.0`."""
    env: dict[str, str] = {}
    check: str = "/health"
    check_timeout_seconds: float = 10.0
    memory: Literal["pool", "context"] = "context"
    """`pool` fills a fraction of each GPU, and splits tensors. `context` allocates one context, and splits layers."""
    uses_shares: bool = True
    concurrency: Annotated[int, Meta(ge=1, le=1024)] = 4
    context_option: str = ""
    gpu_arguments: str = ""
    cpu_arguments: str = ""
    tight_arguments: str = ""
    """They save memory at the cost of speed."""
    lora_arguments: str = ""
    lora_model: str = "{adapter}"
    """The model name with which a request selects an adapter."""
    group_arguments: str = ""
    """For every rank of a model on several nodes. Without them, the engine runs on one node."""
    worker_arguments: str = ""
    """For the ranks above 0."""
    group_split: Literal["layers", "tensors"] = "layers"
    """What is divided among the nodes. With `tensors`, {gpus} counts the GPUs of all nodes."""
    address_variable: Annotated[str, Meta(pattern="^([A-Za-z_][A-Za-z0-9_]*)?$")] = ""
    """The variable from which a rank takes its own address."""


_ADDRESS = '--host "$GPULAYER_HOST" --port "$GPULAYER_PORT"'
# One environment serves both engines that run anywhere.
_TRANSFORMERS = "transformers[serving]==5.27.1,sentence-transformers==6.3.0,torch==2.13.0"

_IN_ORDER_OF_PREFERENCE = (
    Engine(
        name="vllm",
        command=f"exec vllm serve {{weights}} {_ADDRESS} --served-model-name {{models}} --enable-force-include-usage",
        tasks={"chat": "", "completion": "", "embedding": "--runner pooling", "rerank": "--runner pooling"},
        accelerators=("cuda", "rocm"),
        program="vllm",
        images={"cuda": "vllm/vllm-openai:v0.36.0", "rocm": "vllm/vllm-openai-rocm:v0.36.0"},
        packages="vllm==0.36.0",
        memory="pool",
        concurrency=32,
        context_option="--max-model-len",
        gpu_arguments="--tensor-parallel-size {gpus} --gpu-memory-utilization {fraction}",
        # Otherwise it fills the host's memory.
        cpu_arguments="--kv-cache-memory-bytes {cache_bytes}",
        tight_arguments="--enforce-eager",
        lora_arguments="--enable-lora --max-lora-rank {rank} --lora-modules {adapters}",
        group_arguments='--pipeline-parallel-size {nodes} --nnodes {nodes} --node-rank "$NODE_RANK" '
        '--master-addr "$MASTER_ADDR" --master-port "$MASTER_PORT"',
        worker_arguments="--headless",
        address_variable="VLLM_HOST_IP",
    ),
    Engine(
        name="sglang",
        command=f"exec sglang serve --model-path {{weights}} {_ADDRESS} --served-model-name {{model}} "
        "--stream-response-default-include-usage",
        tasks={"chat": "", "completion": "", "embedding": "--is-embedding", "rerank": "--is-embedding"},
        accelerators=("cuda", "rocm"),
        program="sglang",
        images={"cuda": "lmsysorg/sglang:v1.0.1"},
        packages="sglang==1.0.1",
        check="/health_generate",
        check_timeout_seconds=30.0,
        memory="pool",
        uses_shares=False,  # its fraction is one of the free memory, which depends on the neighbours
        concurrency=32,
        context_option="--context-length",
        gpu_arguments="--tp-size {gpus} --mem-fraction-static {static_fraction}",
        lora_arguments="--lora-paths {adapters}",
        lora_model="{model}:{adapter}",
        # It refuses an IPv6 address without brackets.
        group_arguments='--nnodes {nodes} --node-rank "$NODE_RANK" '
        '--dist-init-addr "$(echo "$MASTER_ADDR" | sed "s/.*:.*/[&]/"):$MASTER_PORT"',
        group_split="tensors",
        address_variable="SGLANG_HOST_IP",
    ),
    Engine(
        name="llama.cpp",
        # Its image has the program in /app.
        command=f'PATH="$PATH:/app" exec llama-server --model {{weights}} {_ADDRESS} --alias {{model}} '
        "--parallel 4 --kv-unified",
        formats=("gguf",),
        tasks={
            "chat": "",
            # An encoder takes a whole input in one batch.
            "embedding": "--embeddings --batch-size {batch} --ubatch-size {batch}",
            "rerank": "--reranking --batch-size {batch} --ubatch-size {batch}",
        },
        program="llama-server",
        context_option="--ctx-size",
    ),
    Engine(
        name="transformers",
        # OpenMP's threads spin by default, which makes an answer ten times slower if another process uses a core.
        command='export OMP_WAIT_POLICY="${OMP_WAIT_POLICY:-PASSIVE}"; '
        # It accepts only requests that name the model as its command line does.
        'mkdir -p "$(dirname ./{model})" && ln -sfn {weights} ./{model} && '
        f"exec transformers serve {{model}} {_ADDRESS}",
        tasks={"chat": "", "completion": ""},
        accelerators=("cpu",),
        packages=_TRANSFORMERS,
        concurrency=1,
        cpu_arguments="--device cpu",
    ),
    Engine(
        name="sentence-transformers",
        command=f"exec python {{environment}}/embedding_server.py {{weights}} {_ADDRESS} --name {{model}}",
        tasks={"embedding": "", "rerank": "--rerank"},
        accelerators=("cpu",),
        packages=_TRANSFORMERS,
    ),
)
BUILT_IN: Mapping[str, Engine] = {each.name: each for each in _IN_ORDER_OF_PREFERENCE}
