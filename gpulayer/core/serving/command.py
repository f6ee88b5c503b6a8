"""Write the command line of an engine, with everything that the plan has assumed. Pure."""

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.memory import CHECKPOINTS, POOLING_TASKS, tensor_split
from gpulayer.core.serving.sizing import MIB, SHORTEST_CONTEXT, Size, fits_own_context
from gpulayer.core.serving.wishes import divides_prompts_with, sets_context
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.units import MILLI
from gpulayer.model.versions import accepts

# An engine that serves on loopback still needs the node's address for its other ranks.
_ADDRESS_OF_RANK = "${GPULAYER_ADDRESS:-$GPULAYER_HOST}"
_LORA_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
_FRACTION_OF_TOTAL = "--gpu-memory-utilization {fraction}"
# SGLang takes a template only from a file with this suffix.
_EXTRACTED_TEMPLATE = '"$GPULAYER_SANDBOX/work/.chat_template.jinja"'
# Print the default template of a tokenizer's configuration. The engines that need it are Python programs themselves.
_PRINT_TEMPLATE = (
    "import json, sys; "
    'found = json.load(open(sys.argv[1], "rb"))["chat_template"]; '
    'text = found if isinstance(found, str) else next(e["template"] for e in found if e.get("name") == "default"); '
    "sys.stdout.buffer.write(text.encode())"
)


class Part(NamedTuple):
    """A model or an adapter."""

    name: str
    reference: str
    facts: ModelFacts
    gives_template: bool = False
    """The engine uses this adapter's chat template instead of the model's."""


class _ChatTemplate(NamedTuple):
    """Both are shell text."""

    path: str = ""
    preparation: str = ""


def concurrency_of(engine: Engine, size: Size) -> int:
    """Return how many requests a replica should get at a time."""
    most = size.sequences if engine.has_slots else min(engine.concurrency, size.sequences)
    if engine.memory != "pool" or not size.tokens or size.context is None:
        return most
    short_request = max(1, size.need.cache.of(min(size.context, SHORTEST_CONTEXT)))
    return max(1, min(most, size.cache_bytes // short_request))


def script_of(
    parts: Sequence[Part], names: Sequence[str], engine: Engine, size: Size, arguments: Sequence[str], version: str = ""
) -> str:
    """Return the shell script that starts the engine. The job passes `arguments` to it, and they come last and win."""
    facts = parts[0].facts
    in_group = size.nodes > 1
    # An engine refuses a step that is shorter than the context, unless it may divide a prompt among steps.
    divides_prompts = facts.task in ("chat", "completion") and divides_prompts_with(arguments)
    chat_template = _chat_template_of(parts)
    pieces = (
        (True, chat_template.preparation),
        (in_group and engine.address_variable, f'export {engine.address_variable}="{_ADDRESS_OF_RANK}";'),
        (in_group and engine.worker_arguments, f'[ "$NODE_RANK" = 0 ] || set -- {engine.worker_arguments} "$@";'),
        (True, engine.command),
        (True, engine.tasks.get(facts.task, "")),
        (True, engine.gpu_arguments if size.gpus_milli else engine.cpu_arguments),
        (size.gpus_milli and _FRACTION_OF_TOTAL in engine.gpu_arguments, _fraction_of_what_is_left(size)),
        # An engine that measures stops at its fraction. One that is told its sizes would take the neighbours' memory.
        (size.is_share and not size.overruns_share, engine.share_arguments),
        (size.need.cache.windows and divides_prompts, engine.window_arguments),
        (size.is_tight, engine.tight_arguments),
        (size.host_memory_mib, engine.spill_arguments),
        (in_group, engine.group_arguments),
        (not sets_context(arguments, engine), _context_arguments(facts, engine, size)),
        (facts.projector_file, engine.projector_arguments),
        (len(parts) > 1, engine.lora_arguments),
        (chat_template.path, engine.template_arguments),
        (True, _inline_media_arguments(engine, version)),
        (True, '"$@"'),
    )
    template = " ".join(text for applies, text in pieces if applies and text)
    return filled(_with_variables(template, engine), _placeholders(parts, names, engine, size))


def _inline_media_arguments(engine: Engine, version: str) -> str:
    """Keep the engine from fetching the URLs in a prompt, which may lead into the cluster's network."""
    # An empty list would allow every domain, so the list has one that no host can have.
    if engine is BUILT_IN["vllm"] and not accepts("<0.11", version):
        return "--allowed-media-domains data:"
    if engine is BUILT_IN["sglang"] and not accepts("<0.5.18", version):
        return "--allowed-media-domains only-data-urls.invalid"
    return ""


def _chat_template_of(parts: Sequence[Part]) -> _ChatTemplate:
    for index, part in enumerate(parts):
        if not part.gives_template:
            continue
        source = f'"$GPULAYER_WEIGHTS_{index}"/{part.facts.template_file}'
        if source.endswith(".jinja"):
            return _ChatTemplate(source)
        extraction = f"python3 -I -c {shlex.quote(_PRINT_TEMPLATE)} {source} >{_EXTRACTED_TEMPLATE} || exit;"
        return _ChatTemplate(_EXTRACTED_TEMPLATE, extraction)
    return _ChatTemplate()


def _fraction_of_what_is_left(size: Size) -> str:
    """Return shell text that lowers vLLM's fraction on a GPU whose memory is shared, and is empty on any other.

    vLLM does not start unless its fraction of the total is free, and only the node knows how much is left by then.
    """
    percent = "GPULAYER_GPU_MEMORY_PERCENT"
    product = f"$(({round(size.fraction * 1000)}*{percent}))e-5"  # the shell has only integers
    return f"${{{percent}:+--gpu-memory-utilization={product}}}"


def _with_variables(template: str, engine: Engine) -> str:
    """Turn the options of `option_variables` into variables. One that the job has set keeps its value."""
    exports = ""
    for option, variable in engine.option_variables.items():
        with_value = re.compile(rf" {re.escape(option)} (\S+)")
        if values := with_value.findall(template):
            exports += f'export {variable}="${{{variable}-{values[-1]}}}"; '
            template = with_value.sub("", template)
    return exports + template


def _context_arguments(facts: ModelFacts, engine: Engine, size: Size) -> str:
    if not engine.context_option:
        return ""
    if fits_own_context(facts, engine, size):
        return f"{engine.context_option} {engine.fitted_context}"
    # An encoder's limit may be below its number of positions, and a pool's engine knows it.
    has_encoder = facts.task in (*POOLING_TASKS, "transcription")
    is_uncut = facts.shape is not None and size.context == facts.shape.context
    if size.context is None or (engine.memory == "pool" and has_encoder and is_uncut):
        return ""
    return f"{engine.context_option} {size.context * size.sequences if engine.has_slots else size.context}"


def _placeholders(parts: Sequence[Part], names: Sequence[str], engine: Engine, size: Size) -> dict[str, object]:
    facts = parts[0].facts
    directories = [f'"$GPULAYER_WEIGHTS_{index}"' for index in range(len(parts) + 1)]
    rank = max(each.facts.adapter_rank for each in parts)
    return {
        "weights": _in_weights(facts.main_file),
        "projector": _in_weights(facts.projector_file),
        "environment": directories[-1],
        "model": shlex.quote(names[0]),
        "models": shlex.join(names),
        "gpus": tensor_split(engine, -(-size.gpus_milli // MILLI), size.nodes),
        "nodes": size.nodes,
        "fraction": f"{size.fraction:.4g}",
        # The part for the weights and the KV cache.
        "static_fraction": f"{size.fraction - size.need.working / (size.hardware.memory_mib * MIB):.3f}",
        "cache_bytes": size.cache_bytes,
        "sequences": size.sequences,
        "batch": size.batch_tokens,
        "checkpoints": CHECKPOINTS,
        "rank": next((each for each in _LORA_RANKS if each >= rank), rank),
        "adapters": " ".join(f"{shlex.quote(each.name)}={directories[at]}" for at, each in enumerate(parts) if at),
        "template": _chat_template_of(parts).path,
        "adapter_file": directories[1] + shlex.quote(f"/{parts[1].facts.main_file}") if parts[1:] else "",
    }


def _in_weights(file: str) -> str:
    return '"$GPULAYER_WEIGHTS"' + (file and shlex.quote(f"/{file}"))


def filled(template: str, values: Mapping[str, object]) -> str:
    def value(found: re.Match[str]) -> str:
        if found[1] not in values:
            hint = "use one of " + ", ".join(f"{{{each}}}" for each in values)
            raise InvalidRequest(f"engine: the placeholder {found[0]:.80} is unknown", hint=hint)
        return str(values[found[1]])

    return re.sub(r"(?<!\$)\{([a-z_]+)\}", value, template)
