"""The known causes of failed and silent runs, with their next steps. start_errors.py finds them in the output."""

from typing import NamedTuple

from gpulayer.model.serving.fallback import BuildFault

# A program's own bug causes none of these, unlike an illegal memory access.
DRIVER_ERROR = (
    r"Error 80[234]\b|CUDA_ERROR_SYSTEM_|Driver/library version mismatch|unsupported display driver"
    r"|system not yet initialized|forward compatibility was attempted|CUDA unknown error|CUDA error: unknown error"
    r"|uncorrectable (?:ECC|NVLink)|CUDA driver initialization failed|busy or unavailable"
)
NO_GPU = r"No (?:CUDA|HIP) GPUs are available|no CUDA-capable device|Found no NVIDIA driver|No devices were found"
_ANOTHER_BUILD = "choose another build with --engine or --image"
_NEWER_DRIVER = "upgrade the node's NVIDIA driver, or use a build for an older CUDA version"

SILENT_START = "it may still be loading or compiling; `gpulayer job logs JOB` shows its last step"
SILENT_START_OF_SEVERAL_GPUS = (
    "NCCL may hang between its GPUs: test them with `gpulayer doctor --gpus`, and try --env NCCL_P2P_DISABLE=1"
)
# runtime/weights/vllm_start.py ends a line with this.
REPEATED_START = "; starting vLLM again without a fork"
LLAMA_CPP_WITHOUT_GPU = "warning: no usable GPU found"


class Cause(NamedTuple):
    code: str
    """Stable, for programs."""
    pattern: str
    step: str
    is_of_request: bool = False
    """The start would fail in the same way on any node that the plan allows."""
    job_step: str | None = None
    """For a job that is no served model, if it differs from `step`. Empty if there is no advice for it."""
    fault: BuildFault | None = None
    """Set if the engine's build is known to be at fault."""

    def step_for(self, *, is_model: bool) -> str:
        return self.step if is_model or self.job_step is None else self.job_step


_UNKNOWN_OPTION = "error: invalid argument:"
_UNKNOWN_TO_LLAMA_CPP = r"unknown (?:model architecture|pre-tokenizer type|projector type)|invalid ggml type"
_GPU_IS_FULL = r"cudaMalloc failed|CUDA error: out of memory|failed to allocate CUDA"
_NEEDS_LESS_MEMORY = "give the model more --gpus, or pass the engine a shorter context after --"


def of_older_build(title: str) -> tuple[Cause, ...]:
    """Return the causes that come first for a build of llama.cpp that may be far older than the pinned one."""
    newer = "for a newer one, use Ubuntu 24.04 with driver 570, or put llama-server on the PATH of the node's daemon"
    too_new = f"the model is too new for {title}"
    lacks_option = f"{title}, lacks that option"

    def cause(code: str, pattern: str, problem: str, step: str) -> Cause:
        fault = BuildFault(problem, is_of_conda_forge=True)
        return Cause(code, pattern, f"{problem}; {step}", is_of_request=True, fault=fault)

    return (
        cause("model_unknown", _UNKNOWN_TO_LLAMA_CPP, too_new, newer),
        cause("bad_arguments", _UNKNOWN_OPTION, lacks_option, "correct the arguments after --"),
        cause(
            "gpu_out_of_memory", _GPU_IS_FULL, "the model does not fit into the GPU's free memory", _NEEDS_LESS_MEMORY
        ),
    )


# Another build of an engine would fail in the same way.
OF_ANY_BUILD = (
    # The request.
    Cause(
        "bad_arguments",
        r"unrecognized arguments|error: argument |ambiguous option|error: invalid argument:|while handling argument"
        r"|No such option|Invalid value for|unexpected extra argument",
        "correct the engine's arguments after --",
        is_of_request=True,
        job_step="correct the command's arguments",
    ),
    Cause(
        "remote_code_needed",
        r"trust.remote.code",
        "the model needs its own code; if you trust that, add -- --trust-remote-code",
        is_of_request=True,
        job_step="",
    ),
    Cause(
        "context_too_long",
        r"greater than the derived max_model_len",
        "pass a shorter --max-model-len",
        is_of_request=True,
    ),
    Cause(
        "model_not_divisible",
        r"divisible by tensor parallel size|too large tensor parallel size",
        "the model cannot be divided among this many GPUs; choose another number of --gpus",
        is_of_request=True,
    ),
    Cause(
        "model_unknown",
        r"unknown model architecture|architectures .* are not supported|does not recognize this architecture"
        r"|is not a registered model|has no vLLM implementation|Unknown quantization method",
        "this version of the engine does not know the model; choose another --engine or --image",
        is_of_request=True,
        job_step="this version of the library does not know the model; install a newer one",
    ),
    Cause(
        "repository_gated",
        r"GatedRepoError|gated repo",
        "request access on the hub, and pass your token with --secret HF_TOKEN",
    ),
    # Memory and disk.
    Cause(
        "gpu_memory_taken",
        r"Free memory on device",
        "another process uses the GPU's memory; end it, or choose another --node",
    ),
    Cause(
        "shared_memory_full",
        r"/dev/shm/nccl|(space|memory).*/dev/shm|/dev/shm.*(space|size|small|full)|"
        r"insufficient shared memory|workers are out of shared memory|shared memory\(shm\)|write to file </torch_",
        "/dev/shm is too small or full; in a container, raise --shm-size",
    ),
    Cause(
        "host_out_of_memory",
        r"DefaultCPUAllocator|^MemoryError|std::bad_alloc|killed by signal: Killed",
        "the host has run out of memory; use fewer workers, or reserve more with --memory",
    ),
    Cause(
        "gpu_out_of_memory",
        r"out of memory|OutOfMemoryError|No available memory for the cache|KV cache is needed|Not enough memory"
        r"|failed to allocate|can be stored in KV cache|STATUS_ALLOC_FAILED",
        _NEEDS_LESS_MEMORY,
        is_of_request=True,
        job_step="use smaller batches, or request a larger GPU with --gpu-memory",
    ),
    Cause(
        "disk_full", r"No space left on device|Disk quota exceeded", "free space on the node, or reserve it with --disk"
    ),
)
# The first match wins, so a cause comes before the errors that it leads to.
CAUSES = (
    *OF_ANY_BUILD,
    # The build.
    Cause(
        "driver_too_old",
        r"driver on your system is too old|driver version is insufficient",
        _NEWER_DRIVER,
        fault=BuildFault("the driver is too old for it"),
    ),
    Cause(
        "driver_too_old",
        r"PTX was compiled with an unsupported toolchain|Unsupported \.version|kernel image is invalid",
        _NEWER_DRIVER,
        fault=BuildFault("the driver is too old for one of its kernels", is_of_kernel=True),
    ),
    Cause(
        "kernel_missing",
        r"no kernel image is available|invalid device function",
        f"this build has no kernel for the GPU; {_ANOTHER_BUILD}",
        job_step="this build has no kernel for the GPU; install one that has, or select GPUs with --compute-capability",
        fault=BuildFault("it lacks a kernel for the GPU", is_of_kernel=True),
    ),
    Cause(
        "kernel_missing",
        r"Cannot find ptxas|Triton only support CUDA|^ptxas.*is not defined for option 'gpu-name'"
        r"|PTX version \S+ does not support target",
        f"Triton has no assembler for the GPU; unset any TRITON_PTXAS variable, or {_ANOTHER_BUILD}",
        job_step="Triton has no assembler for the GPU; unset any TRITON_PTXAS variable, or install another Triton",
        fault=BuildFault("its assembler does not suit the GPU"),
    ),
    Cause(
        "gpu_too_old",
        r"only supported on GPUs with compute capability|only supports Ampere|not supported for the current GPU"
        r"|not supported in this architecture",
        "the GPU is too old for this data type or kernel; use float16, or select GPUs with --compute-capability",
    ),
    Cause(
        "compiler_missing",
        r"Failed to find C compiler|Python\.h|CalledProcessError.*cuda_utils",
        "install a compiler and Python's headers on the node: apt install gcc libc6-dev python3-dev",
        fault=BuildFault("it cannot compile on that host", is_of_compiler=True),
    ),
    Cause(
        "cuda_toolkit_missing",
        r"\bnvcc\b|Ninja build failed|CUDA_HOME|(?:FlashInfer|DeepGEMM) backend is (?:not |un)available",
        "it compiles kernels; use an image, or name a CUDA toolkit of PyTorch's version with --env CUDA_HOME=PATH",
        fault=BuildFault("it needs a CUDA toolkit", is_of_kernel=True),
    ),
    Cause(
        "attention_backend",
        r"Selected backend .* is not valid|No valid attention backend",
        f"the attention backend does not suit this model and GPU; {_ANOTHER_BUILD}, or another -- --attention-backend",
        job_step="the attention backend does not suit this model and GPU; choose another",
        fault=BuildFault("its attention backend does not suit the model"),
    ),
    Cause(
        "library_mismatch",
        r"cannot open shared object file|undefined symbol|version .(?:GLIBC|CXXABI)\S* not found"
        r"|Could not load (?:this library|libtorchcodec)|operator torchvision::\w+ does not exist",
        f"a library is missing or does not match; {_ANOTHER_BUILD}",
        job_step="a library is missing or does not match; install packages that are built for one PyTorch and CUDA",
        fault=BuildFault("a library does not load"),
    ),
    Cause(
        "cpu_only_build",
        r"Torch not compiled with CUDA",
        "this PyTorch is built for CPUs; install one for CUDA",
        fault=BuildFault("its PyTorch is built for CPUs"),
    ),
    Cause(
        "package_missing",
        r"^ModuleNotFoundError|: command not found$",
        _ANOTHER_BUILD,
        job_step="install the package with --setup, or use an --image",
    ),
    # The driver and the GPUs.
    Cause("driver_broken", DRIVER_ERROR, "the node's driver or GPU does not work; run gpulayer doctor --gpus there"),
    Cause(
        "no_gpu",
        rf"{NO_GPU}|Failed to infer device type",
        "the engine sees no GPU; run gpulayer doctor --gpus on the node",
        job_step="request a GPU with --gpus 1; if the job has one, run gpulayer doctor --gpus on its node",
    ),
    Cause(
        "too_few_gpus",
        r"invalid device ordinal|Duplicate GPU detected|number of available GPUs",
        "the program uses more GPUs than it has; they are numbered from 0, and --gpus sets how many there are",
    ),
    Cause(
        "kernel_failed",
        r"illegal (?:memory access|instruction was)|device-side assert|misaligned address|unspecified launch failure"
        r"|STATUS_(?:EXECUTION_FAILED|INTERNAL_ERROR)|GPU program failed to execute",
        "a kernel has failed, often at an index that is out of range; --env CUDA_LAUNCH_BLOCKING=1 shows which",
    ),
    Cause(
        "cuda_after_fork", r"re-initialize CUDA in forked", "start the subprocesses with multiprocessing's method spawn"
    ),
    # Other ranks.
    Cause(
        "torchrun_expected",
        r"Partially set environment: MASTER_ADDR",
        "the program takes MASTER_ADDR as a sign of torchrun; add --torchrun-variables pet, or start it with torchrun",
    ),
    Cause(
        "port_in_use",
        r"address already in use",
        "another process has that port; use $PORT, or $MASTER_PORT for a rendezvous",
    ),
    Cause(
        "peer_access", r"peer access is not supported", "these GPUs cannot copy directly; add --env NCCL_P2P_DISABLE=1"
    ),
    Cause(
        "ranks_differ",
        r"mismatch between collectives|expects same model across all ranks|Expected to have finished reduction",
        "the ranks differ in their models or their steps; --env TORCH_DISTRIBUTED_DEBUG=DETAIL shows where",
    ),
    Cause(
        "rdma_memory",
        r"ibv_(?:reg_mr|create)\w* failed",
        "RDMA cannot lock memory; gpulayer doctor checks the node's limit",
    ),
    Cause(
        "infiniband",
        r"NCCL WARN.*(?:NET/IB|ibv_)",
        "InfiniBand or RoCE has failed; select the cards with --env NCCL_IB_HCA=NAME, or try --env NCCL_IB_DISABLE=1",
    ),
    Cause(
        "wrong_network",
        r"NCCL WARN.*(?:Connect to|no socket interface|Could not find NET)",
        "NCCL uses a network that does not connect the nodes; name another with --env NCCL_SOCKET_IFNAME=NAME",
    ),
    Cause("nvlink_fabric", r"nvls\.cc.* NCCL WARN", "check the node's fabric manager, or try --env NCCL_NVLS_ENABLE=0"),
    Cause(
        "peer_access",
        r"p2p\.cc.* NCCL WARN",
        "test the GPUs with gpulayer doctor --gpus, and try --env NCCL_P2P_DISABLE=1",
    ),
    Cause(
        "nccl_gpu", r"NCCL WARN (?:nvml|Cuda failure)", "NCCL cannot use a GPU; run gpulayer doctor --gpus on its node"
    ),
    Cause(
        "collective_timeout",
        r"Watchdog caught collective",
        "a rank did not join the others, so read its output; if this happens at once, try --env NCCL_P2P_DISABLE=1",
    ),
    Cause(
        "rank_unreachable",
        r"DistNetworkError|DistStoreError|Rendezvous\w+Error|connectFullMesh|Connection closed by (?:remote )?peer",
        "a rank has ended or is unreachable; read its output, and test the network with gpulayer doctor --gpus --all",
    ),
    Cause(
        "nccl_error",
        r"NCCL error|nccl(?:System|Internal|Remote|UnhandledCuda)Error",
        "test the network with gpulayer doctor --gpus --all; --env NCCL_DEBUG=INFO shows NCCL's reason",
    ),
    # Without another cause.
    Cause(
        "host_out_of_memory",
        r"exitcode ?: -9",
        "a rank was killed, usually for lack of host memory; reserve more with --memory",
    ),
    Cause(
        "shared_memory_full",
        r"exitcode ?: -7|SIGBUS",
        "a bus error usually means that /dev/shm is full; in a container, raise --shm-size",
    ),
    Cause(
        "native_crash",
        r"exitcode ?: -11|Segmentation fault",
        "native code has crashed; --env PYTHONFAULTHANDLER=1 shows where",
    ),
    Cause(
        "weights_damaged",
        r"SafetensorError|while deserializing header|PytorchStreamReader failed|invalid load key",
        "a file of weights is cut off or is not what its name says; check its size, and fetch it again",
    ),
    Cause(
        "python_exception",
        r"^(?:Key|Attribute|Type|Assertion|NotImplemented|Import)Error",
        f"this version of the engine may not support the model or these arguments; {_ANOTHER_BUILD}",
        job_step="",
    ),
)
