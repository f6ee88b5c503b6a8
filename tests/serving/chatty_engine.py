"""An engine that logs every request and can fail to start, in vLLM's words. A chat repeats the last message.

chatty_engine.py WEIGHTS --host HOST --port PORT [--seed N] [--too-long] [--load-after FILE]
"""

import argparse
import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# vllm/v1/core/kv_cache_planning.py, as vllm/v1/engine/core.py logs it; then vllm/v1/engine/utils.py.
CORE = "(EngineCore pid=7) ERROR 01-31 12:00:00 [core.py:1811] "
NO_ROOM = [
    f"{CORE}EngineCore failed to start.",
    f"{CORE}Traceback (most recent call last):",
    f"{CORE}ValueError: To serve at least one request with the model's max seq len (40960), (5.62 GiB KV cache is "
    "needed, which is larger than the available KV cache memory (1.20 GiB).",
    *['(APIServer pid=6)   File "vllm/v1/engine/utils.py", line 1511, in wait_for_engine_startup'] * 60,
    "(APIServer pid=6) RuntimeError: Engine core initialization failed. See root cause above. Failed core proc(s): {}",
]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond("{}")

    def do_POST(self):
        said = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["messages"][-1]["content"]
        self.respond(f"data: {json.dumps({'choices': [{'delta': {'content': f'{said} from {sys.prefix}'}}]})}\n\n")

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


def main():
    parser = argparse.ArgumentParser("vllm")
    for name in ("weights", "--host", "--port", "--seed", "--load-after"):
        parser.add_argument(name)
    parser.add_argument("--too-long", action="store_true")
    given = parser.parse_args()
    print("(APIServer pid=6) INFO 01-31 12:00:00 [utils.py:233] non-default args", flush=True)
    print("Loading safetensors checkpoint shards:  50% Completed | 1/2", flush=True)
    while given.load_after and not os.path.exists(given.load_after):
        time.sleep(0.05)
    if given.too_long:
        sys.exit("\n".join(NO_ROOM))
    ThreadingHTTPServer((given.host, int(given.port)), Handler).serve_forever()


if __name__ == "__main__":
    main()
