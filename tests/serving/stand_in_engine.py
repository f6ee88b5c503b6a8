"""A stand-in for `vllm serve`. Any GET describes its start, and a chat repeats the conversation.

It refuses what vLLM 0.36.0 refuses, and each refusal names the place in vLLM's source. It imports nothing of gpulayer,
so that it cannot share a mistake. Its GPU has 24 GiB, and nothing but the KV cache takes any.
"""

import argparse
import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

GPU_BYTES = 24 * 2**30
# A part of engine/arg_utils.py and entrypoints/common/cli_args.py. test_vllm_caches.py checks that they exist.
SWITCHES = "--enable-auto-tool-choice --enable-lora --enable-prompt-tokens-details --enforce-eager --headless "
SWITCHES += "--trust-remote-code"
NUMBERS = "--kv-cache-memory-bytes --master-port --max-lora-rank --max-num-batched-tokens --max-num-seqs --nnodes "
NUMBERS += "--node-rank --pipeline-parallel-size --port --seed --tensor-parallel-size"
TEXTS = "--config-format --convert --cpu-offload-gb --dtype --gpu-memory-utilization --hf-overrides --host "
TEXTS += "--kv-cache-dtype --load-format --master-addr --max-model-len --quantization --reasoning-parser --runner "
TEXTS += "--tokenizer-mode --tool-call-parser --chat-template --attention-backend --mm-encoder-attn-backend"
LISTS = "--allowed-media-domains --lora-modules --served-model-name"


def parse(words):
    parser = argparse.ArgumentParser(prog="vllm")
    parser.add_argument("command")
    parser.add_argument("model", type=Path)
    kinds = ((SWITCHES, {"action": "store_true"}), (NUMBERS, {"type": int}), (TEXTS, {}), (LISTS, {"nargs": "+"}))
    for names, settings in kinds:
        for name in names.split():
            parser.add_argument(name, **settings)
    # The defaults for a GPU of this size: get_batch_defaults in engine/arg_utils.py, and config/cache.py.
    parser.set_defaults(max_num_seqs=256, gpu_memory_utilization="0.92")
    options, rest = parser.parse_known_args(words)
    # vLLM also refuses a stray word. Tests pass one to see that it arrives unchanged.
    if unknown := [each for each in rest if each.startswith("-")]:
        parser.error(f"unrecognized arguments: {' '.join(unknown)}")
    return options


def check_start(options):
    # validate_parsed_serve_args in entrypoints/common/cli_args.py
    if options.enable_auto_tool_choice and not options.tool_call_parser:
        raise TypeError("--enable-auto-tool-choice requires --tool-call-parser")
    config = json.loads((options.model / "config.json").read_text())
    # _get_and_verify_max_len in config/model.py
    length = options.max_model_len or ""
    if length.isdigit() and int(length) > config.get("max_position_embeddings", int(length)):
        raise ValueError(f"User-specified max_model_len ({length}) is greater than the derived max_model_len")
    # resolve_cudagraph_mode_and_sizes in config/compilation.py
    blocks = state_blocks(options, config)
    if blocks is not None and not options.enforce_eager and options.max_num_seqs > blocks:
        raise ValueError(f"max_num_seqs ({options.max_num_seqs}) exceeds available Mamba cache blocks ({blocks})")


def state_blocks(options, config):
    """Return the most blocks that a Gated DeltaNet model can have, or None for another model."""
    kinds = config.get("layer_types", [])
    if "linear_attention" not in kinds:
        return None
    # A block holds a state for each layer of a group: v1/core/kv_cache_planning.py, and layers/mamba/mamba_utils.py.
    group = min(kinds.count("linear_attention"), kinds.count("full_attention"))
    state = 4 * config["linear_num_value_heads"] * config["linear_value_head_dim"] * config["linear_key_head_dim"]
    cache = options.kv_cache_memory_bytes or int(GPU_BYTES * float(options.gpu_memory_utilization))
    return cache // (group * state)


def refusal_of(request, options):
    """Return the status and the message with which vLLM refuses a chat, or None."""
    # _check_model in entrypoints/serve/engine/serving.py
    names = [*(options.served_model_name or ()), *(each.partition("=")[0] for each in options.lora_modules or ())]
    if options.served_model_name and request.get("model") not in (None, *names):
        return 404, f"The model `{request['model']}` does not exist."
    # renderers/online_renderer.py, which exempts only gpt-oss and Mistral's tokenizer
    choice = request.get("tool_choice", "auto" if request.get("tools") else None)
    if choice not in (None, "none") and not options.enable_auto_tool_choice:
        return 400, "this tool choice requires --enable-auto-tool-choice and --tool-call-parser to be set"
    return None


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(json.dumps({"arguments": sys.argv[1:], "files": sorted(os.listdir(sys.argv[2]))}))

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if refusal := refusal_of(request, self.server.options):
            self.respond(json.dumps({"error": {"code": refusal[0], "message": refusal[1]}}), refusal[0])
            return
        pieces = [f"{each['content']}|" for each in request["messages"]]
        events = [json.dumps({"choices": [{"delta": {"content": each}}]}) for each in pieces]
        self.respond("".join(f"data: {each}\n\n" for each in [*events, '{"choices": []}', "[DONE]"]))

    def respond(self, text, status=200):
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    given = parse(sys.argv[1:])
    check_start(given)
    server = ThreadingHTTPServer((given.host, given.port), Handler)
    server.options = given
    server.serve_forever()
