"""Give a run with `--cache` its directory, and point the usual compilers at it."""

from functools import partial

import trio

from gpulayer.core.replica.messages import Order, StartRun
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.start.kept_access import directory_key, give_to_job, owner_of
from gpulayer.runtime.storage.job_caches import Claimed

CACHE_VARIABLE = "GPULAYER_CACHE"
# The variable of each compiler's cache, and its directory below $GPULAYER_CACHE.
COMPILERS = {
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "TRITON_CACHE_DIR": "triton",
    "CUDA_CACHE_PATH": "cuda",
    "FLASHINFER_WORKSPACE_BASE": "flashinfer",
    "HUMMING_CACHE_DIR": "humming",
    "TILELANG_CACHE_DIR": "tilelang",
    "VLLM_CACHE_ROOT": "vllm",
    "SGLANG_CACHE_DIR": "sglang",
}
DISCARDED = "the cache starts empty, because the last run that used it failed or was never ready"


async def claim_cache(context: AttemptContext, effect: StartRun, order: Order, image_id: str) -> list[str]:
    """Choose the run's cache, and return the lines for its log. Raises OSError."""
    if order.spec.cache is None:
        return []
    claim = partial(_claim, context, effect, order, _key(context, order, image_id))
    claimed = await trio.to_thread.run_sync(claim)
    return [DISCARDED] if claimed.is_new and claimed.has_discarded else []


def _key(context: AttemptContext, order: Order, image_id: str) -> str:
    """A cache holds code, so it belongs to one owner and account, and fits only one build on one kind of GPU."""
    spec = order.spec
    inventory = context.host.devices.inventory
    environments = [each for each in spec.requirements.weights if each.startswith("env://")]
    devices = filter(None, (inventory.device(share.uuid) for share in context.shares))
    gpus = sorted((each.model, each.compute_capability) for each in devices)
    what = spec.cache, image_id, environments, spec.setup, gpus, inventory.drivers if gpus else ()
    return directory_key(owner_of(context, order), what)


def _claim(context: AttemptContext, effect: StartRun, order: Order, key: str) -> Claimed:
    sandboxes = context.host.sandboxes
    fate_of = partial(
        sandboxes.fate_of, lambda attempt: attempt != context.id and context.cluster.order(attempt) is not None
    )
    must_be_ready = order.spec.kind == "service" and not effect.is_setup
    claimed = sandboxes.caches.claim(key, context.directory, effect.run, fate_of, must_be_ready=must_be_ready)
    give_to_job(context, order, claimed.files)
    return claimed


def cache_of(context: AttemptContext, order: Order | None) -> list[str]:
    """Return the directory that the attempt's account or container must see, if it has one."""
    if order is None or order.spec.cache is None:
        return []
    files = context.host.sandboxes.caches.files_of(context.directory)
    return [] if files is None else [str(files)]


def with_cache_variables(context: AttemptContext, order: Order, env: dict[str, str]) -> dict[str, str]:
    """The job and the node's [env] may send a compiler elsewhere."""
    for directory in cache_of(context, order):
        env = {**_compiler_variables(context, order, directory), **env, CACHE_VARIABLE: directory}
    return env


def _compiler_variables(context: AttemptContext, order: Order, directory: str) -> dict[str, str]:
    if context.node.is_local_run:
        return {}  # its cache ends with it, whereas the compilers' own in the home directory last
    found = {name: f"{directory}/{below}" for name, below in COMPILERS.items()}
    if order.spec.image is not None:
        # An image may come without bytecode, and what Python writes into a container is lost with it.
        found["PYTHONPYCACHEPREFIX"] = f"{directory}/bytecode"
    return found
