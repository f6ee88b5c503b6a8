"""Tell a client of Ollama's own API which path of the gateway to use instead."""

from collections.abc import Mapping

from gpulayer.gateway.http.replies import Refusal, Reply, json_reply

OLLAMA_PATHS: Mapping[bytes, str] = {
    b"/api/chat": "/v1/chat/completions",
    b"/api/generate": "/v1/completions",
    **dict.fromkeys((b"/api/embed", b"/api/embeddings"), "/v1/embeddings"),
    **dict.fromkeys((b"/api/tags", b"/api/ps", b"/api/show"), "/v1/models"),
    **dict.fromkeys((b"/api/version", b"/api/pull", b"/api/create"), "/v1"),
}
"""Each path, with its nearest counterpart in OpenAI's API."""


class NotOllama(Refusal):
    def __init__(self, path: bytes) -> None:
        message = f"{path.decode()} is part of Ollama's API, which the gateway does not offer; use {OLLAMA_PATHS[path]}"
        hint = "set the client to OpenAI's API, with the gateway's URL and /v1 as its base URL"
        super().__init__(404, "not_found", message, hint)

    def reply(self, *, is_openai: bool = False) -> Reply:
        # Ollama's clients show only `error`.
        document = {"code": self.code, "message": self.message, "hint": self.hint, "error": self.message}
        return json_reply(document, self.status)
