"""What an engine must be told about a model, and whether it can run it. Pure.

The knowledge is in families.toml and vllm_releases.toml. A user's own option always wins over both.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, get_args

from msgspec.structs import replace

from gpulayer.core.serving.family_table import Family, families_for, families_of
from gpulayer.core.serving.vllm_releases import Release, release_of, releases
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_facts import AdapterTrait, ModelFacts

__all__ = ["Family", "Support", "families_of", "has_prompt_in_code", "support_of", "with_family"]

_TOOLS = "--tool-call-parser"
_REASONING = "--reasoning-parser"
_TRUST = "--trust-remote-code"
# With one of these, vLLM loads something other than what the files say, so the files prove nothing.
_OVERRIDES = frozenset({"--hf-overrides", "--hf-config-path", "--model-impl", "--config-format", "--config"})
# `override_quantization_method` of vLLM's quantizations takes these for one of its own.
_QUANTIZATION_ALIASES = {"auto-round": "inc"}
# With one of these, vLLM or SGLang may get a tokenizer elsewhere, or do without.
_TOKENIZER_OPTIONS = ("--tokenizer", "--tokenizer-path", "--tokenizer-mode", "--skip-tokenizer-init", "--tokens-only")
# From vLLM's lora/peft_helper.py and SGLang's lora/lora_manager.py, for the releases that we pin.
_REJECTED_BY_VLLM = frozenset(get_args(AdapterTrait))
_REJECTED_BY_SGLANG = frozenset({"use_dora"})
_SGLANG_READ = "1.0.1"
_MERGE = "merge it: save PEFT's model.merge_and_unload() and the tokenizer in one directory, and serve that"
_OPTION = re.compile(r"--?[A-Za-z][\w-]*")

_Options = dict[str, list[str]]


class Support(NamedTuple):
    """How one version of an engine runs a model."""

    arguments: tuple[str, ...] = ()
    """They precede the user's arguments, and repeat none of their options."""
    notes: tuple[str, ...] = ()
    lacks: str = ""
    """Why this version cannot run the model, such as `does not know the architecture X`. Empty if it can."""
    remedy: str = ""
    """What the user can do about `lacks`."""
    capability: str = ""
    """The lowest compute capability of an NVIDIA GPU on which it runs the model as planned, such as `8.0`."""
    capability_reason: str = ""
    """What needs that capability, such as `MXFP4`."""


class _Gap(NamedTuple):
    lacks: str
    remedy: str


def with_family(
    facts: ModelFacts, families: Sequence[Family] = (), *, name: str = "", is_declared: bool = False
) -> ModelFacts:
    """Return the facts with the task that the model's family has. Raises InvalidRequest if no engine serves it.

    Pass the model's `name`, which breaks ties, and whether the user has declared an engine, which may serve anything.
    """
    facts = replace(facts, name=name[:1024] or facts.name)
    if facts.adapter_of is not None:
        return facts
    verdict = next((each for each in families_for(facts, families) if each.task or each.refusal is not None), None)
    if verdict is None:
        return facts
    if verdict.refusal and not is_declared:
        what = f"{facts.name or 'the model'} ({facts.architecture or facts.format})"
        hint = (
            "declare an engine for it with --engine FILE.toml. If that description is wrong, "
            "set its task in --families FILE.toml (docs/reference/models.md)"
        )
        raise InvalidRequest(f"{what} is {verdict.refusal}, which no built-in engine serves", hint=hint, field="model")
    return replace(facts, task=verdict.task or facts.task)


def support_of(
    facts: ModelFacts, engine: str, version: str, arguments: Sequence[str], families: Sequence[Family] = ()
) -> Support:
    """`version` is empty if it is unknown. `arguments` are the user's, and `families` precede the built-in ones."""
    matching = families_for(facts, families)
    given = _options_in(arguments)

    # Each option comes from the first of: the user, the families in their order, the parsers.
    options = dict(given)
    for each in matching:
        options = options | _without(_options_in(each.arguments.get(engine, ())), options)
    if facts.task == "chat":
        options = options | _without(_parser_options(engine, version, matching, options), options)

    gaps = [*_gaps_of_tokenizer(facts, options), *_gaps_of_adapters(facts, engine, version)]
    gaps += _gaps_of_tensors(facts, engine)
    gaps += _gaps_in_table(engine, matching, given)
    if engine == "vllm":
        gaps += _gaps_of_vllm(facts, release_of(version), options, given)
    capability, reason = _capability(matching, given) if engine == "vllm" else ("", "")
    notes = list(_notes_on_tools(facts, engine, options)) if facts.task == "chat" else []
    notes += _notes_on_adapters(facts, engine)
    if families and not any(each.includes(facts) for each in families):
        notes.append(f"none of your families includes this model, whose architecture is {facts.architecture}")
    return Support(
        arguments=tuple(word for words in _without(options, given).values() for word in words),
        notes=tuple(notes),
        lacks=gaps[0].lacks if gaps else "",
        remedy=gaps[0].remedy if gaps else "",
        capability=capability,
        capability_reason=reason,
    )


def _options_in(arguments: Sequence[str]) -> _Options:
    """Group a command line's words by their option, in the spelling --long-name."""
    options: _Options = {}
    words: list[str] = []
    for word in arguments:
        # vLLM also takes --long_name, --long-name=VALUE, --long-name.KEY and --no-long-name.
        if found := _OPTION.match(word):
            words = options.setdefault(found[0].replace("_", "-").replace("--no-", "--", 1), [])
        words.append(word)
    return options


def _without(options: _Options, taken: Collection[str]) -> _Options:
    return {name: words for name, words in options.items() if name not in taken}


def _value(options: _Options, name: str) -> str:
    last = options.get(name, [""])[-1]
    return last.partition("=")[2] if last.startswith("--") else last


def _first(settings: Iterable[str | None]) -> str:
    return next((each for each in settings if each is not None), "")


def _parser_options(engine: str, version: str, matching: Sequence[Family], options: _Options) -> _Options:
    """llama.cpp and transformers derive their parsers from the template, and need no option."""
    # The command line would override the parsers in the user's file.
    if "--config" in options:
        return {}
    # We have not read how releases before 1.0 take `auto`.
    if engine == "sglang" and not version.startswith("0."):
        return _options_in([_TOOLS, "auto", _REASONING, "auto"])
    if engine != "vllm":
        return {}
    words = []
    if tools := _value(options, _TOOLS) or _first(each.tool_parser for each in matching):
        words += ["--enable-auto-tool-choice", _TOOLS, tools]
    if reasoning := _first(each.reasoning_parser for each in matching):
        words += [_REASONING, reasoning]
    return _options_in(words)


def _notes_on_tools(facts: ModelFacts, engine: str, options: _Options) -> Iterator[str]:
    if engine not in ("vllm", "sglang") or "--config" in options:
        return
    if _TOOLS not in options:
        yield (
            f"tools are off, because their format is unknown for this model; to turn them on, add -- {_TOOLS} NAME, "
            "or add its family with --families FILE.toml"
        )
        return
    hides_tools = bool(facts.template) and not re.search(r"\btools\b", facts.template)
    if hides_tools and not has_prompt_in_code(facts) and "--chat-template" not in options:
        yield "the model's chat template does not show it a request's tools; for tools, add -- --chat-template FILE"


def has_prompt_in_code(facts: ModelFacts) -> bool:
    """These models' parsers come with code that writes the prompt instead of the template."""
    return "mistral-format" in facts.traits or facts.architecture.startswith(("GptOss", "DeepseekV32"))


def _gaps_of_tokenizer(facts: ModelFacts, options: _Options) -> Iterator[_Gap]:
    """Every engine loads it with transformers, which fails, or makes one that turns any text into no tokens."""
    if "no-tokenizer-files" in facts.traits and options.keys().isdisjoint({*_TOKENIZER_OPTIONS, *_OVERRIDES}):
        remedy = (
            "save the tokenizer beside the weights, with tokenizer.save_pretrained(DIRECTORY); "
            "for a checkpoint, give Trainer processing_class=tokenizer"
        )
        yield _Gap("cannot load a model that was saved without its tokenizer", remedy)


def _gaps_of_tensors(facts: ModelFacts, engine: str) -> Iterator[_Gap]:
    """transformers only logs that it finds none of the names that it expects, and then starts."""
    if "wrapped-tensors" in facts.traits and engine in ("transformers", "sentence-transformers"):
        remedy = (
            "call save_pretrained on the inner model: model._orig_mod after torch.compile, "
            "model.module with DistributedDataParallel, or model.merge_and_unload() with PEFT"
        )
        yield _Gap("would answer with random weights, because the model was saved inside a wrapper", remedy)


def _gaps_of_adapters(facts: ModelFacts, engine: str, version: str) -> Iterator[_Gap]:
    rejected = frozenset[str]()
    if engine == "vllm" and release_of(version) is not None:
        rejected = _REJECTED_BY_VLLM
    elif engine == "sglang" and version == _SGLANG_READ:
        rejected = _REJECTED_BY_SGLANG
    if keys := [each for each in facts.traits if each in rejected]:
        yield _Gap(f"rejects the adapter's {' and '.join(keys)}", _MERGE)


def _notes_on_adapters(facts: ModelFacts, engine: str) -> Iterator[str]:
    """For a version that we have not read. SGLang also skips the weights that it does not expect."""
    keys = [each for each in facts.traits if each in _REJECTED_BY_VLLM]
    if keys and engine in ("vllm", "sglang"):
        yield f"{engine} may reject or ignore the adapter's {' and '.join(keys)}; to be safe, {_MERGE}"


def _gaps_in_table(engine: str, matching: Sequence[Family], given: _Options) -> Iterator[_Gap]:
    # A family that has arguments for the engine knows how to run the model there.
    deciding = next((each for each in matching if engine in each.lacks or engine in each.arguments), None)
    is_overridden = not {"--quantization", *_OVERRIDES}.isdisjoint(given)
    if deciding and (lacks := deciding.lacks.get(engine)) and not is_overridden:
        yield _Gap(lacks, "use another engine, or give this one its arguments in --families FILE.toml")


def _gaps_of_vllm(facts: ModelFacts, release: Release | None, options: _Options, given: _Options) -> Iterator[_Gap]:
    needs_trust = _Gap(
        "cannot load it without running the model's own code", f"if you trust that code, add -- {_TRUST}"
    )
    is_trusted = _TRUST in options
    if "tokenizer-code" in facts.traits and not is_trusted and {"--tokenizer", "--config"}.isdisjoint(given):
        yield needs_trust
    if release is None:
        return

    if facts.model_type and _OVERRIDES.isdisjoint(options) and (unknown := _unknown_to(release, facts)):
        if not facts.has_code:
            yield _Gap(f"does not know {unknown}", _remedy_for_unknown(facts))
        elif not is_trusted:
            yield needs_trust

    method = _QUANTIZATION_ALIASES.get(facts.quantization, facts.quantization)
    is_chosen = not {"--quantization", "-q", "--load-format", *_OVERRIDES}.isdisjoint(given)
    if method and method not in release.quantizations and not is_chosen:
        remedy = f"use an AWQ, FP8 or GGUF version of the model; with a plugin for it, add -- --quantization {method}"
        yield _Gap(f"cannot load weights that are quantized with {method}", remedy)

    for option, known in ((_TOOLS, release.tool_parsers), (_REASONING, release.reasoning_parsers)):
        has_plugin = f"{option.replace('-call', '')}-plugin" in options
        if (parser := _value(options, option)) and parser not in known and not has_plugin:
            yield _Gap(f"has no parser {parser!r:.80} for {option}", f"use one of {', '.join(sorted(known))}")


def _unknown_to(release: Release, facts: ModelFacts) -> str:
    if not release.reads(facts.model_type):
        return f"the model type {facts.model_type}"
    return "" if release.runs(facts.architecture, facts.model_type) else f"the architecture {facts.architecture}"


def _remedy_for_unknown(facts: ModelFacts) -> str:
    knowing = [version for version, release in releases().items() if not _unknown_to(release, facts)]
    if knowing:
        return f"use a node that runs vLLM {' or '.join(knowing)}"
    return (
        "repeat the command with --engine vllm==VERSION, for a newer version that `pip index versions vllm` lists; "
        "or use a GGUF version of the model, or an --image"
    )


def _capability(matching: Sequence[Family], given: _Options) -> tuple[str, str]:
    """Return the highest capability that a family needs, and that family's name."""
    takes_float32 = _value(given, "--dtype") in ("float", "float32")
    needing = [each for each in matching if each.capability and not (each.needs_bfloat16 and takes_float32)]
    highest = max(needing, key=lambda each: float(each.capability), default=None)
    return (highest.capability, highest.name) if highest else ("", "")
