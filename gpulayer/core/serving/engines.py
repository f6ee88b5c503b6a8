"""The declaration of an inference engine, and the built-in ones. Users declare others in TOML.

See docs/reference/engines.md.
"""

from collections.abc import Mapping
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from gpulayer.model.serving.model_facts import Format, Task

INSTALLED = "installed"
"""The value of the node label that has an engine's name."""

_LowestVersion: TypeAlias = Annotated[str, Meta(pattern=r"^((>=)?[0-9]{1,3}(\.[0-9]{1,3})?)?\Z")]
_Variable: TypeAlias = Annotated[str, Meta(pattern=r"^[A-Za-z_][A-Za-z0-9_]*\Z")]
CacheRules: TypeAlias = Literal["plain", "vllm", "sglang", "llama.cpp"]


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
    """This and `packages` are for a declared engine. builds.py has those of the built-in ones."""
    packages: str = ""
    """An environment with these wheels is installed for NVIDIA GPUs and CPUs."""
    cuda: _LowestVersion = ""
    """The lowest CUDA version that its images and packages need of the driver, such as `12.8`."""
    compute_capability: _LowestVersion = ""
    """The lowest compute capability that its images and packages need of an NVIDIA GPU, such as `8.0`."""
    env: dict[str, str] = {}
    option_variables: dict[str, _Variable] = {}
    """Options with a value that are passed as these variables. An older build ignores a variable that it does not know,
    whereas it would refuse the option."""
    check: str = "/health"
    check_timeout_seconds: float = 10.0
    memory: Literal["pool", "context"] = "context"
    """`pool` fills a fraction of each GPU, and splits tensors. `context` allocates one context, and splits layers."""
    cache_rules: CacheRules = "plain"
    """Whose way of allocating the KV cache it has. `plain` holds the whole context in every layer with attention."""
    uses_shares: bool = True
    concurrency: Annotated[int, Meta(ge=1, le=1024)] = 4
    context_option: str = ""
    fitted_context: str = ""
    """The value of that option with which it takes the longest context that fits on its GPUs."""
    gpu_arguments: str = ""
    cpu_arguments: str = ""
    share_arguments: str = ""
    """For part of a GPU, whose free memory depends on the neighbours."""
    window_arguments: str = ""
    """For a model with sliding windows, whose cache grows with the tokens of a step."""
    projector_arguments: str = ""
    """For a GGUF model that takes images."""
    spill_arguments: str = ""
    """With them, it keeps in host memory what its GPUs cannot hold."""
    tight_arguments: str = ""
    """They save memory at the cost of speed."""
    lora_arguments: str = ""
    template_arguments: str = ""
    """For an adapter whose chat template differs from its base model's."""
    lora_model: str = "{adapter}"
    """The model name with which a request selects an adapter. `{model}` if the adapter applies to every request."""
    group_arguments: str = ""
    """For every rank of a model on several nodes. Without them, the engine runs on one node."""
    worker_arguments: str = ""
    """For the ranks above 0."""
    group_split: Literal["layers", "tensors"] = "layers"
    """What is divided among the nodes. With `tensors`, {gpus} counts the GPUs of all nodes."""
    address_variable: Annotated[str, Meta(pattern="^([A-Za-z_][A-Za-z0-9_]*)?$")] = ""
    """The variable from which a rank takes its own address."""

    @property
    def has_slots(self) -> bool:
        """Whether it divides the context that it is given equally among the requests that run at a time."""
        return self.memory == "context" and self.cache_rules == "llama.cpp"


_ADDRESS = '--host "$GPULAYER_HOST" --port "$GPULAYER_PORT"'
# It accepts only requests that name the model as its command line does.
_TRANSFORMERS_SERVE = (
    'mkdir -p "$(dirname ./{model})" && ln -sfn {weights} ./{model} && '
    f"exec transformers serve {{model}} {_ADDRESS}"
)
_SPEECH_SERVER = f"exec python {{environment}}/speech_server.py {{weights}} {_ADDRESS} --name {{model}}"
# Without an admin key, anyone who reaches SGLang's port can abort all requests. Nobody knows this one. A job may bring
# its own.
_SGLANG_ADMIN_KEY = (
    'export SGLANG_ADMIN_API_KEY="${SGLANG_ADMIN_API_KEY-$(od -An -N24 -tx1 /dev/urandom | tr -dc 0-9a-f)}";'
)
# By default llama.cpp keeps 8 GiB of old prompts in host memory, which a job with a reservation does not have.
_LLAMA_HOST_LIMITS = "--cache-ram 0 --ctx-checkpoints {checkpoints}"

_IN_ORDER_OF_PREFERENCE = (
    Engine(
        name="vllm",
        command=f"exec vllm serve {{weights}} {_ADDRESS} --served-model-name {{models}} --enable-prompt-tokens-details",
        tasks={
            "chat": "",
            "completion": "",
            "embedding": "--runner pooling",
            "rerank": "--runner pooling",
            "transcription": "",
        },
        accelerators=("cuda", "rocm"),
        program="vllm",
        env={
            # It then keeps the result of its memory measurement in its cache, and skips that at the next start.
            "VLLM_ENABLE_STARTUP_PLAN": "1",
            # FlashInfer would compile its sampler with the host's nvcc, which is often missing or too old.
            "VLLM_USE_FLASHINFER_SAMPLER": "0",
            # It checks only a media URL's first domain, which could redirect it to any other.
            "VLLM_MEDIA_URL_ALLOW_REDIRECTS": "0",
        },
        memory="pool",
        cache_rules="vllm",
        concurrency=32,
        context_option="--max-model-len",
        fitted_context="auto",
        gpu_arguments="--tensor-parallel-size {gpus} --gpu-memory-utilization {fraction} --max-num-seqs {sequences}",
        # Otherwise it measures the whole GPU's free memory, and takes each change of a neighbour for its own use.
        share_arguments="--kv-cache-memory-bytes {cache_bytes}",
        window_arguments="--max-num-batched-tokens {batch}",
        # Otherwise it fills the host's memory.
        cpu_arguments="--kv-cache-memory-bytes {cache_bytes} --max-num-seqs {sequences}",
        tight_arguments="--enforce-eager",
        lora_arguments="--enable-lora --max-lora-rank {rank} --lora-modules {adapters}",
        template_arguments="--chat-template {template}",
        group_arguments='--pipeline-parallel-size {nodes} --nnodes {nodes} --node-rank "$NODE_RANK" '
        '--master-addr "$MASTER_ADDR" --master-port "$MASTER_PORT"',
        worker_arguments="--headless",
        address_variable="VLLM_HOST_IP",
    ),
    Engine(
        name="sglang",
        command=f"{_SGLANG_ADMIN_KEY} exec sglang serve --model-path {{weights}} {_ADDRESS} "
        "--served-model-name {model} --enable-cache-report",
        tasks={"chat": "", "completion": "", "embedding": "--is-embedding", "rerank": "--is-embedding"},
        accelerators=("cuda", "rocm"),
        program="sglang",
        check="/health_generate",
        check_timeout_seconds=30.0,
        memory="pool",
        cache_rules="sglang",
        uses_shares=False,  # its fraction is one of the free memory, which depends on the neighbours
        concurrency=32,
        context_option="--context-length",
        gpu_arguments="--tp-size {gpus} --mem-fraction-static {static_fraction} --max-running-requests {sequences}",
        lora_arguments="--lora-paths {adapters}",
        template_arguments="--chat-template {template}",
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
        "--parallel {sequences}",
        formats=("gguf",),
        tasks={
            "chat": "",
            # An encoder takes a whole input in one batch.
            "embedding": "--embeddings --batch-size {batch} --ubatch-size {batch}",
            "rerank": "--reranking --batch-size {batch} --ubatch-size {batch}",
        },
        program="llama-server",
        env={
            # /slots shows the requests of others. Its other management paths are off unless an argument turns them on.
            "LLAMA_ARG_ENDPOINT_SLOTS": "0",
            # In a unified cache, requests that fit one by one fail when they run together.
            "LLAMA_ARG_KV_UNIFIED": "0",
        },
        option_variables={
            "--fit": "LLAMA_ARG_FIT",
            "--cache-ram": "LLAMA_ARG_CACHE_RAM",
            "--ctx-checkpoints": "LLAMA_ARG_CTX_CHECKPOINTS",
        },
        cache_rules="llama.cpp",
        context_option="--ctx-size",
        # Its own fitting loads the model's layout once more. On a GPU, the warm-up stays: it shows a missing kernel.
        cpu_arguments=f"{_LLAMA_HOST_LIMITS} --fit off --no-warmup",
        # Otherwise it leaves layers on the CPU when the neighbours have filled their shares. Older builds lack `all`.
        share_arguments="--gpu-layers 999 --fit off",
        projector_arguments="--mmproj {projector}",
        lora_arguments="--lora {adapter_file}",
        lora_model="{model}",
        spill_arguments=f"--fit on {_LLAMA_HOST_LIMITS}",
    ),
    Engine(
        name="transformers",
        # OpenMP's threads spin by default, which makes an answer ten times slower if another process uses a core.
        command='export OMP_WAIT_POLICY="${OMP_WAIT_POLICY:-PASSIVE}";',
        tasks={"chat": _TRANSFORMERS_SERVE, "completion": _TRANSFORMERS_SERVE, "transcription": _SPEECH_SERVER},
        accelerators=("cpu",),
        concurrency=1,
        cpu_arguments="--device cpu",
    ),
    Engine(
        name="sentence-transformers",
        command=f"exec python {{environment}}/embedding_server.py {{weights}} {_ADDRESS} --name {{model}}",
        tasks={"embedding": "", "rerank": "--rerank"},
        accelerators=("cpu",),
    ),
)
BUILT_IN: Mapping[str, Engine] = {each.name: each for each in _IN_ORDER_OF_PREFERENCE}
