"""Answer requests with vLLM's own code. The Python of a vLLM environment runs this file, so it cannot import gpulayer.

Each line of the input is a JSON array of a function's name and its arguments, and gets one line in response. No weights
are loaded, and vLLM takes the platform for a CPU, so kernels and attention backends are not covered.
"""

import json
import os
import re
import sys
import traceback
from functools import cache

TOOL = {
    "type": "function",
    "function": {"name": "weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}},
}
QUESTION = [{"role": "user", "content": "Is it warm?"}]


@cache
def command_line():
    from vllm.entrypoints.cli.serve import ServeSubcommand
    from vllm.model_executor.models import registry
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    # vLLM imports each model class in a new process, to keep CUDA out of its own. That takes 10 s a class.
    registry._run_in_subprocess = lambda function: function()
    parser, command = FlexibleArgumentParser(), ServeSubcommand()
    command.subparser_init(parser.add_subparsers(dest="subparser"))
    parser.error = lambda message: sys.exit(message)
    return parser, command


def parsed(words):
    parser, command = command_line()
    options = parser.parse_args(words)
    options.model = options.model_tag
    command.validate(options)
    return options


def parser_class(options, tokenizer=None, is_harmony=False):
    from vllm.parser.parser_manager import ParserManager

    return ParserManager.get_parser(
        tool_parser_name=options.tool_call_parser,
        reasoning_parser_name=options.reasoning_parser,
        enable_auto_tools=options.enable_auto_tool_choice,
        is_harmony=is_harmony,
        tokenizer=tokenizer,
    )


def start(words):
    """Take `vllm WORDS` through the argument parser, the model configuration and the registries."""
    from vllm.config import ParallelConfig
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.model_executor.layers.quantization import get_quantization_config

    options = parsed(words)
    model = AsyncEngineArgs.from_cli_args(options).create_model_config()
    split = {name: getattr(options, name) for name in ("tensor_parallel_size", "pipeline_parallel_size")}
    model.verify_with_parallel_config(ParallelConfig(**split, distributed_executor_backend="mp"))
    parser_class(options)
    # config/vllm.py compares this with the card.
    capability = get_quantization_config(model.quantization).get_min_capability() if model.quantization else 0
    return {
        "capability": capability / 10,
        "architecture": model.architecture,
        "runner": model.runner_type,
        "convert": model.convert_type,
        "tokenizer_mode": model.tokenizer_mode,
        "transcribes": model._model_info.supports_transcription,
        "score_tokens": getattr(model.hf_config, "classifier_from_token", None),
        "chat_template": options.chat_template,
    }


def backends(words):
    from vllm.config import AttentionConfig, MultiModalConfig

    options = parsed(words)
    for_text = AttentionConfig(backend=options.attention_backend).backend
    for_images = MultiModalConfig(mm_encoder_attn_backend=options.mm_encoder_attn_backend).mm_encoder_attn_backend
    return [for_text.name, for_images.name]


def chat_prompt(words):
    """Return the prompt that the model's tokenizer writes for a request with a tool."""
    options = parsed(words)
    _, tokenizer = model_and_tokenizer(options)
    parser_class(options, tokenizer)
    return tokenizer.decode(tokenizer.apply_chat_template(QUESTION, tools=[TOOL]), skip_special_tokens=False)


def model_and_tokenizer(options):
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.tokenizers import cached_tokenizer_from_config

    model = AsyncEngineArgs.from_cli_args(options).create_model_config()
    return model, cached_tokenizer_from_config(model)


def tokens_of(words, text):
    return model_and_tokenizer(parsed(words))[1].encode(text)


def templated_prompt(words):
    """Return the prompt of a chat, with the template that the server loads at its start."""
    from vllm.renderers.hf import load_chat_template, safe_apply_chat_template

    options = parsed(words)
    template = load_chat_template(options.chat_template)
    return safe_apply_chat_template(*model_and_tokenizer(options), QUESTION, chat_template=template, tokenize=False)


def check_adapter(words, directory):
    """Validate an adapter's configuration, as lora/worker_manager.py does before it reads the weights."""
    from vllm.config.lora import LoRAConfig
    from vllm.lora.peft_helper import PEFTHelper

    PEFTHelper.from_local_dir(directory, 4096).validate_legal(LoRAConfig(max_lora_rank=parsed(words).max_lora_rank))


def save_tokenizer(directory):
    tokenizer_with([]).backend_tokenizer.save(f"{directory}/tokenizer.json")


def tokenizer_with(tokens):
    """Return a tokenizer of single bytes and these tokens."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    inner = Tokenizer(models.BPE({each: number for number, each in enumerate(alphabet)}, []))
    inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    inner.decoder = decoders.ByteLevel()
    inner.add_tokens(tokens)
    return PreTrainedTokenizerFast(tokenizer_object=inner, bos_token="<s>", eos_token="</s>")


def render(template, messages, more):
    return tokenizer_with([]).apply_chat_template(messages, chat_template=template, tokenize=False, **more)


def parse(words, tokens, prompt, reply):
    """Return what a client gets for a model's reply, at once and as a stream: reasoning, content and calls."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    options, tokenizer = parsed(words), tokenizer_with(tokens)
    request = ChatCompletionRequest(model="m", messages=QUESTION, tools=[TOOL], tool_choice="auto")
    ids, prompt_ids = (tokenizer.encode(each, add_special_tokens=False) for each in (reply, prompt))

    def new_parser():
        keywords = options.default_chat_template_kwargs or {}
        return parser_class(options, tokenizer)(tokenizer, request.tools, chat_template_kwargs=keywords)

    reasoning, content, calls = new_parser().parse(reply, request, enable_auto_tools=True, model_output_token_ids=ids)
    whole = [reasoning or "", content or "", [[each.name, each.arguments] for each in calls or ()]]

    parser, reasoning, content, calls = new_parser(), "", "", {}
    for position, token in enumerate(ids, 1):
        delta = parser.parse_delta(
            tokenizer.decode([token]), [token], request, prompt_ids, finished=position == len(ids)
        )
        if delta is None:
            continue
        reasoning, content = reasoning + (delta.reasoning or ""), content + (delta.content or "")
        for each in delta.tool_calls:
            call = calls.setdefault(each.index, ["", ""])
            call[0] += each.function.name or ""
            call[1] += each.function.arguments or ""
    return [whole, [reasoning, content, list(calls.values())]]


def parse_harmony(words, reply):
    """gpt-oss has its own parser, which reads the ids of its own tokenizer."""
    from openai_harmony import HarmonyEncodingName, load_harmony_encoding
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    request = ChatCompletionRequest(model="m", messages=QUESTION, tools=[TOOL], tool_choice="auto")
    options = parsed([*words, "--reasoning-parser", "openai_gptoss"])
    ids = load_harmony_encoding(HarmonyEncodingName.HARMONY_GPT_OSS).encode(reply, allowed_special="all")
    parser = parser_class(options, is_harmony=True)(tokenizer_with([]), request.tools)
    reasoning, content, calls = parser.parse(reply, request, enable_auto_tools=True, model_output_token_ids=ids)
    return [reasoning, content, [[each.name, each.arguments] for each in calls or ()]]


def runs_through_transformers(model_type):
    """Follow `_try_resolve_transformers` in model_executor/models/registry.py."""
    import transformers
    from transformers.models.auto.modeling_auto import MODEL_MAPPING_NAMES

    name = MODEL_MAPPING_NAMES.get(model_type)
    try:
        found = getattr(transformers, name[0] if isinstance(name, tuple) else name)
        return found.is_backend_compatible() or found._can_set_attn_implementation()
    except (TypeError, AttributeError, ImportError):
        # It has no base class, or one that needs a package which is not here, so nothing is known against it.
        return True


def registries():
    """Return a table of gpulayer/core/serving/vllm_releases.toml."""
    command_line()
    import transformers
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES
    from vllm import ModelRegistry
    from vllm.model_executor.layers.quantization import QUANTIZATION_METHODS
    from vllm.model_executor.models import registry
    from vllm.reasoning import ReasoningParserManager
    from vllm.tool_parsers import ToolParserManager
    from vllm.transformers_utils.config import _CONFIG_REGISTRY

    fallbacks = set(filter(runs_through_transformers, CONFIG_MAPPING_NAMES))
    heads = "(ForCausalLM|ForConditionalGeneration|LMHeadModel|(?<!PreTrained)Model)"
    classes = {found[1] for each in dir(transformers) if (found := re.fullmatch(f"(\\w+?){heads}", each))}
    finds_class_by_type = hasattr(registry, "MODEL_MAPPING_NAMES")
    return {
        "architectures": sorted(ModelRegistry.get_supported_archs()),
        "fallback_types": sorted(fallbacks),
        "fallback_classes": [] if finds_class_by_type else sorted(classes),
        "other_types": sorted({*CONFIG_MAPPING_NAMES, *_CONFIG_REGISTRY} - fallbacks),
        "quantizations": sorted(QUANTIZATION_METHODS),
        "tool_parsers": sorted(ToolParserManager.list_registered()),
        "reasoning_parsers": sorted(ReasoningParserManager.list_registered()),
    }


def startup_plan(variables):
    """Return whether vLLM keeps its measurement of the memory with these variables, and in which file."""
    from vllm import envs
    from vllm.v1.worker.startup_plan import _plan_path

    os.environ.update(variables)
    found = [envs.VLLM_ENABLE_STARTUP_PLAN, _plan_path("fingerprint")]
    for name in variables:
        del os.environ[name]
    return found


def transcribes(architecture):
    command_line()
    from vllm import ModelRegistry

    try:
        return ModelRegistry.models[architecture].inspect_model_cls().supports_transcription
    except ModuleNotFoundError as error:
        # Its wheel does not load with the CPU build of PyTorch.
        if error.name != "torchaudio":
            raise
        return None


def routes(words, variables, is_everything):
    """Return the method and path of each route of `vllm WORDS`, or of every route that any model could have."""
    from types import SimpleNamespace
    from typing import get_args

    from vllm.entrypoints.launchers.app import build_app
    from vllm.tasks import SupportedTask

    options = parsed(words)
    os.environ.update(variables)
    tasks = [name for each in get_args(SupportedTask) for name in get_args(each) or [each]]
    model = _AnyModel(enable_sleep_mode=is_everything, hf_config=SimpleNamespace(num_labels=1))
    app = build_app(options, tuple(tasks) if is_everything else ("generate",), model)
    for name in variables:
        del os.environ[name]
    # A disabled route only answers 403.
    enabled = [each for each in app.routes if each.name != "disabled_scale_out"]
    return sorted({(method, each.path) for each in enabled for method in getattr(each, "methods", None) or ["GET"]})


class _AnyModel:
    """A model's configuration that has every pooling task."""

    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __getattr__(self, name):
        return None

    def get_pooling_task(self, tasks):
        return "embed"


def serve_routes(table, port, http, root_path):
    """Serve these routes with vLLM's own FastAPI and uvicorn. Each answers with its path in X-Route."""
    import threading

    import uvicorn
    from fastapi import FastAPI, Response

    app = FastAPI(openapi_url=None, root_path=root_path)
    for method, path in table:
        app.add_route(path, lambda _, path=path: Response(headers={"X-Route": path}), [method])
    server = uvicorn.Server(uvicorn.Config(app, port=port, http=http, log_level="critical"))
    threading.Thread(target=server.run, daemon=True).start()


def streamed_chat(body):
    """Validate a chat request, and return the roles of its messages, with the events of an answer."""
    from vllm.entrypoints.openai.chat_completion import protocol

    request = protocol.ChatCompletionRequest(**body)
    call = {"index": 0, "id": "c1", "type": "function", "function": {"name": "weather"}}
    deltas = [
        ({"role": "assistant", "content": ""}, None),
        ({"reasoning": "Hmm."}, None),
        ({"content": "Yes."}, None),
        ({"tool_calls": [call]}, None),
        ({"tool_calls": [{"index": 0, "function": {"arguments": "{}"}}]}, "tool_calls"),
    ]
    chunks = [{"choices": [{"index": 0, "delta": delta, "finish_reason": reason}]} for delta, reason in deltas]
    chunks.append({"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 4}})
    events = [protocol.ChatCompletionStreamResponse(model="m", **each).model_dump_json() for each in chunks]
    return [each["role"] for each in request.messages], events


def fetch_media(words, variables, kind, url):
    """Load a URL as the server does for a chat. Return the type of the result."""
    import asyncio

    from vllm.connections import HTTPConnection
    from vllm.multimodal.media.connector import MediaConnector

    options = parsed(words)
    connector = MediaConnector(
        connection=HTTPConnection(),
        allowed_local_media_path=options.allowed_local_media_path,
        allowed_media_domains=options.allowed_media_domains,
    )
    os.environ.update(variables)
    try:
        return type(asyncio.run(getattr(connector, f"fetch_{kind}_async")(url))).__name__
    finally:
        for name in variables:
            del os.environ[name]


def request_features():
    """Return which features a chat request can ask for. vLLM keeps a field that it does not know, but ignores it."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    try:
        from vllm.renderers.chat_utils.chat_message import MM_PARSER_MAP
    except ModuleNotFoundError:  # in 0.32.0, this is one module
        from vllm.renderers.chat_utils import MM_PARSER_MAP

    schema = TOOL["function"]["parameters"]
    wanted = {"type": "json_schema", "json_schema": {"name": "place", "schema": schema}}
    request = ChatCompletionRequest(model="m", messages=QUESTION, response_format=wanted)
    return {
        "json_schema": request.to_sampling_params(16, {}).structured_outputs.json == schema,
        "images": "image_url" in MM_PARSER_MAP,
        **{field: field in ChatCompletionRequest.model_fields for field in ("tools", "tool_choice")},
    }


def main():
    # Libraries print to the standard output.
    responses = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            response = {"result": globals()[name](*arguments)}
        except (Exception, SystemExit) as error:  # noqa: BLE001
            traceback.print_exc()
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response), file=responses, flush=True)


if __name__ == "__main__":
    main()
