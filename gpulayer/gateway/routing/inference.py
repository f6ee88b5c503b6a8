"""Prepare one request for a model, so that its response has token counts, and charge them. No I/O."""

import re

from gpulayer.core.gateway.request_body import Fields
from gpulayer.core.gateway.tally import Tally
from gpulayer.gateway.http.messages import ResponseHead
from gpulayer.gateway.routing.metering import Metering
from gpulayer.model.serving.gateway import ExposedService, GatewayKey
from gpulayer.model.serving.request_record import Tokens

# The paths outside /v1/ on which vLLM, SGLang and llama.cpp take a JSON body with a model.
ENGINE_PATHS = frozenset(
    b"/apply-template /chat/completions /classify /completion /completions /detokenize /embedding /embeddings /encode "
    b"/generate /infill /invocations /pooling /rerank /reranking /responses /score /tokenize /v2/embed "
    b"/v2/rerank".split()
)
# Any other POST or PUT to a service with models is charged, so that no spelling of a request avoids a budget.
_FREE = frozenset(
    b"/apply-template /tokenize /detokenize /v1/tokenize /v1/detokenize /v1/messages/count_tokens "
    b"/v1/responses/input_tokens".split()
)
# Their responses are not text that a model has generated, so no output is estimated.
_WITHOUT_OUTPUT = re.compile(
    rb"/(?:embed|embeddings?|encode|pooling|classify|rerank|reranking|score|speech)$|/(?:images|videos)(?:/|$)"
)
_MEDIA_TYPE = re.compile(rb"content-type: *(?:audio|image|video)/")


def is_charged(method: bytes, path: bytes) -> bool:
    return (
        method in (b"POST", b"PUT")
        and path not in _FREE
        and not (path.startswith(b"/v1/responses/") and path.endswith(b"/cancel"))
    )


class Inference:
    """One attempt at one service."""

    __slots__ = ("_headers", "_model", "_path", "_spec", "asks_usage", "estimated_input", "tally")

    def __init__(self, spec: ExposedService, model: str, path: bytes) -> None:
        self._spec = spec
        self._model = model
        self._path = path
        self.asks_usage = False
        """The gateway has added `include_usage` to the request."""
        self.estimated_input = 0
        self._headers = b""
        self.tally: Tally | None = None

    def asking_for_usage(self, fields: Fields) -> dict[str, object]:
        """Return the fields to set in a streamed request. OpenAI's completions report usage only on request."""
        options = {} if fields.stream_options is None else fields.stream_options
        if self._spec.reports_usage or not self._path.endswith(b"/completions") or not isinstance(options, dict):
            return {}
        self.asks_usage = not options.get("include_usage")
        return {"stream_options": options | {"include_usage": True}} if self.asks_usage else {}

    def begin_response(self, response: ResponseHead) -> Tally:
        headers = self._headers = response.passed.lower()
        if b"text/event-stream" in headers and b"content-encoding:" not in headers:
            # Nothing can be removed from a body that has a Content-Length.
            self.tally = Tally(True, self.asks_usage and response.length < 0)
        elif b"application/x-ndjson" in headers and b"content-encoding:" not in headers:
            self.tally = Tally(True, False, is_ndjson=True)
        else:
            self.tally = Tally(False, False)
        return self.tally

    def _generates_text(self) -> bool:
        return not (_WITHOUT_OUTPUT.search(self._path) or _MEDIA_TYPE.search(self._headers))

    def charge(
        self, metering: Metering, key: GatewayKey | None, times: tuple[float, float, float], is_complete: bool
    ) -> Tokens:
        """`times` are those of the request's arrival, of the response's first byte or 0, and of its end."""
        tally = self.tally
        (arrived_at, first_at, now) = times
        if tally is None:  # the client has left before the response
            tokens = self.estimated_input, 0, 0, True
        else:
            tokens = tally.result(self.estimated_input, is_complete, generates=True)
            if tokens[3] and not self._generates_text():
                tokens = tally.result(self.estimated_input, is_complete, generates=False)
        meter = metering.charge(key, self._spec.job, self._model, tokens, now)
        if tally is not None and tally.is_stream:
            meter.first_token.observe((first_at or now) - arrived_at)
            if first_at and tokens[2] > 1:
                meter.per_token.observe((now - first_at) / (tokens[2] - 1))
        return tokens
