"""Decide which paths of a service with models need a management key. Pure.

The lists follow the route tables of vLLM, SGLang, llama.cpp, Ollama and `transformers serve`. A built-in engine of
`serve` has only the open paths, so a path that a later release of it adds is closed. Any other server has every path
but the management ones.
"""

import re
from typing import Final

_INFERENCE: Final = b"""
    /api/chat /api/generate /api/show /apply-template /audio/speech /audio/transcriptions /chat/completions
    /chat/completions/input_tokens /classify /cohere/v2/chat /cohere/v2/chat/render /completion /completions /detokenize
    /embedding /embeddings /encode /generate /generative_scoring /inference/v1/generate /infill /invocations
    /parse_function_call /ping /pooling /rerank /reranking /responses /responses/input_tokens /score /separate_reasoning
    /tokenize /tts /v1/audio/speech /v1/audio/transcriptions /v1/audio/translations /v1/chat/completions
    /v1/chat/completions/batch /v1/chat/completions/control /v1/chat/completions/derender
    /v1/chat/completions/input_tokens /v1/chat/completions/render /v1/classify /v1/completions /v1/completions/derender
    /v1/completions/render /v1/decisions /v1/detokenize /v1/embeddings /v1/messages /v1/messages/count_tokens
    /v1/messages/render /v1/realtime /v1/rerank /v1/reranking /v1/responses /v1/responses/* /v1/score /v1/systemone
    /v1/tokenize /v2/embed /v2/rerank /vertex_generate
"""
# Open to GET and HEAD.
_INFORMATION: Final = b"""
    / /api/tags /docs/* /get_model_info /health /health_generate /inference/v1/render_fingerprint /liveness /load
    /lora-adapters /metrics /model_info /models /props /ready /readyz /redoc /tokenizer_info /v1/health /v1/loads
    /v1/models/* /version
"""
_MANAGEMENT_BY_ENGINE: Final = {
    "vllm": b"""
        /abort_requests /adapters/* /checkpoint/prepare /checkpoint/restore /checkpoint/status /collective_rpc
        /fault_tolerance/* /finish_weight_update /get_world_size /inference/v1/abort_requests
        /init_weight_transfer_engine /is_paused /is_scaling_elastic_ep /is_sleeping /kv_event_sources /pause
        /release_kv_cache_memory /reset_encoder_cache /reset_mm_cache /reset_prefix_cache /resume /scale_elastic_ep
        /server_info /shutdown_weight_transfer_engine /sleep /start_draft_weight_update /start_profile
        /start_weight_update /stop_profile /update_weight_version /update_weights /v1/fault_tolerance/*
        /v1/load_lora_adapter /v1/unload_lora_adapter /wake_up /weight_checker /weight_info
    """,
    "sglang": b"""
        /abort_request /add_external_corpus /begin_weight_update /clear_hicache_storage_backend /close_session
        /configure_logging /continue_generation /destroy_weights_update_group /dump_expert_distribution_record /dumper/*
        /end_weight_update /flush_cache /freeze_gc /get_hicache_l3_cache_layout
        /get_remote_instance_transfer_engine_info /get_server_info /get_weights_by_name /get_weights_checksum /hicache/*
        /init_weights_send_group_for_remote_instance /init_weights_update_group /internal/peer /list_external_corpora
        /load_lora_adapter /load_lora_adapter_from_tensors /open_session /pause_generation /pd_role_switch
        /plugin_weight_update /release_memory_occupation /remote_instance_transfer_engine_info /remove_external_corpus
        /resume_memory_occupation /send_weights_to_remote_instance /set_internal_state /set_trace_level /slow_down
        /start_expert_distribution_record /stop_expert_distribution_record /unified-cache/* /unload_lora_adapter
        /update_weights_from_disk /update_weights_from_distributed /update_weights_from_ipc /update_weights_from_tensor
        /update_weights_from_tensor_checker /v1/merge_lora_weights /v1/set_lora /v1/unmerge_lora_weights
        /weights_checker
    """,
    "llama.cpp": b"/cors-proxy /lora-adapters /models /models/load /models/sse /models/unload /props /slots/* /tools",
    "ollama": b"""
        /api/blobs/* /api/copy /api/create /api/delete /api/experimental/* /api/me /api/pull /api/push /api/signout
        /api/user/keys/*
    """,
    "transformers": b"/load_model /reset",
}


def _pattern(paths: bytes) -> re.Pattern[bytes]:
    """Compile a list of paths, in which `/x/*` stands for `/x` and everything below it."""
    choices = [re.escape(path.removesuffix(b"/*")) + (b"(?:/.*)?" if b"*" in path else b"") for path in paths.split()]
    return re.compile(b"|".join(choices), re.IGNORECASE)


PLAIN_PATHS: Final = frozenset(path for path in _INFERENCE.split() if b"/responses" not in path)
"""These are open, in their normal form and not about stored responses, so most requests need no other check."""
_IS_INFERENCE: Final = _pattern(_INFERENCE).fullmatch
_IS_INFORMATION: Final = _pattern(_INFORMATION).fullmatch
_IS_MANAGEMENT: Final = _pattern(b" ".join(_MANAGEMENT_BY_ENGINE.values())).fullmatch
# The files of llama.cpp's chat page, and OpenAPI documents.
_STATIC_FILES: Final = (b".css", b".html", b".ico", b".js", b".json", b".png", b".svg", b".webmanifest", b".woff2")

# llama.cpp also decodes %uXXXX.
_ESCAPE: Final = re.compile(rb"%(?:u00)?([0-9a-fA-F]{2})")
# Starlette ignores a final line feed, and C ignores what follows a NUL.
_END: Final = re.compile(rb"[\x00-\x20#?]")
_PARAMETERS: Final = re.compile(rb";[^/]*")
_SEPARATORS: Final = re.compile(rb"(?:/\.?(?=/))+/")
_PREFIXES: Final = re.compile(rb"(?:/s/[^/]+)+")
_CLIMBING: Final = b"/.."
"""The normal form of every path with a `..` segment. Servers disagree on where such a path leads."""

# llama.cpp's HTTP library takes 100 headers of 8,192 bytes. The framing adds up to two.
HEAD_LINES_MAX: Final = 96
LINE_BYTES_MAX: Final = 8000
_REQUEST_LINE: Final = re.compile(rb'(?:POST|GET|HEAD|PUT|PATCH|DELETE|OPTIONS) [!"$-~]+ ').match


def normal_path(target: bytes) -> bytes:
    """Return the route that the most lenient server could take a path for. Only decisions use it, never a replica."""
    path = target.partition(b"?")[0]
    for _ in range(2):  # a proxy within the job may decode it too
        path = _ESCAPE.sub(lambda escape: bytes([int(escape[1], 16)]), path)
    path = _PARAMETERS.sub(b"", _END.split(path, maxsplit=1)[0].replace(b"\\", b"/")) + b"/"
    if b"/../" in path:
        return _CLIMBING
    path = _SEPARATORS.sub(b"/", path)
    # With --keep-prefix, or with a root path, the server removes /s/NAME.
    if (prefixes := _PREFIXES.match(path)) is not None:
        path = path[prefixes.end() :]
    return path[:-1] or b"/"


def is_inference(method: bytes, target: bytes) -> bool:
    return method == b"POST" and (target in PLAIN_PATHS or _IS_INFERENCE(normal_path(target)) is not None)


def needs_management_key(method: bytes, normal: bytes, has_built_in_engine: bool) -> bool:
    """`normal` is a result of `normal_path`."""
    only_reads = method in (b"GET", b"HEAD", b"OPTIONS")
    if _IS_INFERENCE(normal) or (only_reads and _IS_INFORMATION(normal)):
        return False
    if normal == _CLIMBING or _IS_MANAGEMENT(normal):
        return True
    is_static_file = only_reads and normal.endswith(_STATIC_FILES)
    return has_built_in_engine and not is_static_file


def why_engines_misread(head: bytes) -> str:
    """Return why a request's head must not go to an engine, or "".

    llama.cpp gives up on such a head, but keeps the connection. It then takes the rest for another request, whose path
    the gateway has not checked.
    """
    if not _REQUEST_LINE(head):
        return "has an unusual method, or a # or a character outside ASCII in its path"
    if head.count(b"\n") > HEAD_LINES_MAX:
        return f"has more than {HEAD_LINES_MAX} lines"
    if len(head) > LINE_BYTES_MAX and max(map(len, head.split(b"\n"))) > LINE_BYTES_MAX:
        return f"has a line of more than {LINE_BYTES_MAX} bytes"
    return ""
