"""Paths of requests for a model. If Starlette routes one to a management path, the gateway must close it."""

from urllib.parse import unquote

from starlette.routing import compile_path

from gpulayer.core.gateway.engine_paths import needs_management_key, normal_path

MANAGEMENT = [compile_path(each)[0] for each in ("/sleep", "/v1/load_lora_adapter", "/dumper/{method}", "/props")]


def one(data: bytes) -> None:
    target = b"/" + data
    normal = normal_path(target)
    assert normal.startswith(b"/")
    assert b"//" not in normal
    is_closed = needs_management_key(b"POST", normal, False)
    assert needs_management_key(b"POST", normal, True) or not is_closed
    # As uvicorn reads it, without and with a root path.
    path = unquote(target.partition(b"?")[0].decode("latin-1"))
    if any(route.match(each) for route in MANAGEMENT for each in (path, path.removeprefix("/s/llm"))):
        assert is_closed
