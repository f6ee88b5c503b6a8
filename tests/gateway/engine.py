"""A model server with the response shapes of OpenAI's and Anthropic's APIs. Run as a program, it listens on $PORT.

Every prompt has 10 tokens, of which 4 are cached, and an answer has `max_tokens`. A request's own fields direct it:
`hold` waits for the server's `gate`, `pause` waits that long, and `say` is the text of each token.
`begin_with` has fields that come before the text of a whole response.
"""

import json
import os
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from tests.gateway.replica import Handler, Replica

CHAT = "/v1/chat/completions"


class Engine(Replica):
    def __init__(self, name, port=0, host="127.0.0.1", slots=1000):
        super().__init__(name, port, host)
        self.RequestHandlerClass = EngineHandler
        self.bodies, self.stored, self.is_strict = [], set(), False
        self.slots = ThreadPoolExecutor(slots)
        """Serves the pauses in the order of their arrival."""


class EngineHandler(Handler):
    def do_GET(self):
        self.server.paths.append(self.path)
        if self.path == "/v1/models":
            return self.answer({"data": [{"id": "m", "max_model_len": 4096}]})
        is_known = self.path == "/health" or not self.server.stored.isdisjoint(self.path.split("/"))
        return self.answer({"replica": self.server.name}, 200 if is_known else 404)

    do_DELETE = do_GET

    def do_POST(self):
        if self.path.endswith("/cancel"):
            return self.do_GET()
        server, body = self.server, json.loads(self.read_body())
        server.bodies.append(body)
        if server.status != 200 or (server.is_strict and "stream_options" in body):
            return self.answer({"error": {"message": server.name}}, server.status if server.status != 200 else 400)
        if body.get("previous_response_id", "") not in ("", *server.stored):
            return self.answer({"error": {"message": "not found"}}, 404)
        server.slots.submit(time.sleep, body.get("pause", 0)).result()
        if body.get("hold") and not body.get("stream") and not self.pause(server.gate):
            return None
        whole, events = self.shapes(body, body.get("max_tokens", 3), body.get("say", os.environ.get("SAY", "a")))
        if not body.get("stream"):
            return self.answer(whole | {"replica": server.name, "model": body.get("model")})
        self.start(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        if body.get("fails_late"):
            events = [*events[:2], {"error": {"message": "out of memory", "code": 500}}, "[DONE]"]
        for index, event in enumerate(events):
            if body.get("fails_late"):
                time.sleep(0.02)  # so that each event is a read of its own
            if index == 2 and body.get("hold") and not self.pause(server.gate):
                return None
            data = f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
            self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))
        return self.wfile.write(b"0\r\n\r\n")

    def shapes(self, body, count, text):
        """Return the whole response, and its events."""
        if self.path.endswith("/embeddings"):
            return {"usage": {"prompt_tokens": 10, "total_tokens": 10}, "data": [0.5] * 10_000}, []
        if self.path.endswith("/messages"):
            usage = {"input_tokens": 6, "cache_read_input_tokens": 4, "output_tokens": count}
            start = {"type": "message_start", "message": {"usage": usage | {"output_tokens": 0}}}
            end = {"type": "message_delta", "usage": {"output_tokens": count}}
            return {"usage": usage}, [start, *[{"delta": {"text": text}}] * count, end, {"type": "message_stop"}]
        if self.path.endswith("/responses"):
            self.server.stored.add(id := body.get("request_id", f"resp_{uuid.uuid4().hex}"))
            usage = {"input_tokens": 10, "input_tokens_details": {"cached_tokens": 4}, "output_tokens": count}
            whole = {
                **body.get("begin_with", {}),
                "id": id,
                "previous_response_id": body.get("previous_response_id"),
                "output": [text * count],
                "usage": usage,
            }
            return whole, [{"response": {"id": id, "usage": None}}, *[{"delta": text}] * count, {"response": whole}]
        usage = {"prompt_tokens": 10, "completion_tokens": count, "prompt_tokens_details": {"cached_tokens": 4}}
        last = [{"choices": [], "usage": usage}] if (body.get("stream_options") or {}).get("include_usage") else []
        events = [*[{"choices": [{"delta": {"content": text}}]}] * count, *last, "[DONE]"]
        return {
            "choices": [{**body.get("begin_with", {}), "message": {"content": text * count}}],
            "usage": usage,
        }, events

    def answer(self, document, status=200):
        content = json.dumps(document).encode()
        self.start(status, {"Content-Type": "application/json", "Content-Length": len(content)})
        self.wfile.write(content)


if __name__ == "__main__":
    address = int(os.environ["PORT"]), os.environ["HOST"]
    Engine(os.environ["GPULAYER_JOB_NAME"], *address, slots=int(os.environ.get("SLOTS", "1000"))).serve_forever()
