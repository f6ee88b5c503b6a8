"""Serve embeddings or reranking with sentence-transformers, which has no server of its own.

environments.py copies this script into each environment, so it must not import gpulayer, and its arguments are fixed.
"""

import argparse
import base64
import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from typing import Any

BODY_BYTES_MAX = 16 * 2**20
TEXTS_MAX = 2048


def _texts(request: dict[str, Any], key: str) -> list[str]:
    texts = [request[key]] if isinstance(request.get(key), str) else request.get(key)
    if (
        not isinstance(texts, list)
        or not 0 < len(texts) <= TEXTS_MAX
        or not all(isinstance(each, str) for each in texts)
    ):
        raise ValueError(f"{key} must be a string, or an array of 1 to {TEXTS_MAX} strings")
    return texts


def _embed(model: Any, request: dict[str, Any]) -> dict[str, Any]:
    texts, is_packed = _texts(request, "input"), request.get("encoding_format") == "base64"
    vectors = model.encode(texts, show_progress_bar=False).astype("<f4")
    encoded = [base64.b64encode(each.tobytes()).decode() if is_packed else each.tolist() for each in vectors]
    tokens = sum(map(len, model.tokenizer(texts, truncation=True)["input_ids"]))
    data = [{"object": "embedding", "index": index, "embedding": each} for index, each in enumerate(encoded)]
    return {"object": "list", "data": data, "usage": {"prompt_tokens": tokens, "total_tokens": tokens}}


def _rerank(model: Any, request: dict[str, Any]) -> dict[str, Any]:
    query, documents = _texts(request, "query")[0], _texts(request, "documents")
    ranked = model.rank(query, documents, top_k=request.get("top_n"), show_progress_bar=False)
    return {"results": [{"index": each["corpus_id"], "relevance_score": float(each["score"])} for each in ranked]}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    for option in ("--host", "--port", "--name"):
        parser.add_argument(option, required=True)
    for option in ("--rerank", "--trust-remote-code"):
        parser.add_argument(option, action="store_true")
    given, library, lock = parser.parse_args(), import_module("sentence_transformers"), threading.Lock()
    load = library.CrossEncoder if given.rerank else library.SentenceTransformer
    model = load(given.directory, trust_remote_code=given.trust_remote_code)
    route, compute = ("/v1/rerank", _rerank) if given.rerank else ("/v1/embeddings", _embed)

    class Handler(BaseHTTPRequestHandler):
        timeout = 60

        def do_GET(self) -> None:
            is_known = self.path in ("/health", "/v1/models")
            self._respond(200 if is_known else 404, {"object": "list", "data": [{"id": given.name, "object": "model"}]})

        def do_POST(self) -> None:
            try:
                if not 0 < (size := int(self.headers.get("Content-Length", 0))) <= BODY_BYTES_MAX:
                    raise ValueError(f"the body needs a Content-Length of at most {BODY_BYTES_MAX}")
                request = dict(json.loads(self.rfile.read(size)))
                if self.path != route:
                    raise ValueError(f"{given.name} serves only {route}")
                with lock:
                    response = compute(model, request)
            except (ValueError, TypeError) as error:
                self._respond(400, {"error": {"message": str(error), "type": "invalid_request_error"}})
            else:
                self._respond(200, response | {"model": given.name})

        def log_request(self, *_: object) -> None:
            pass

        def _respond(self, status: int, document: object) -> None:
            content = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    ThreadingHTTPServer.address_family = socket.AF_INET6 if ":" in given.host else socket.AF_INET
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer((given.host, int(given.port)), Handler).serve_forever()


if __name__ == "__main__":
    main()
