"""Record which GPUs this process holds, and from when until when: `holder.py DIRECTORY SECONDS|serve`.

It rewrites its record ten times a second, so the record is right even after SIGKILL. After SIGTERM it keeps its GPUs
for a moment, as a real program does while it saves.
"""

import json
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

LINGER_SECONDS = 0.5


def main(directory, what):
    began = time.time()
    ends = began + (float("inf") if what == "serve" else float(what))
    record = {
        "job": os.environ["GPULAYER_JOB_NAME"],
        "gpus": os.environ["GPULAYER_GPU_UUIDS"].split(","),
        "share": float(os.environ["GPULAYER_GPU_SHARE"]),
        "began": began,
    }
    path = Path(directory) / f"{os.getpid()}-{began}.json"

    def on_signal(*_):
        nonlocal ends
        ends = min(ends, time.time() + LINGER_SECONDS)

    signal.signal(signal.SIGTERM, on_signal)
    if what == "serve":
        server = str(Path(__file__).parents[1] / "gateway" / "replica.py")
        threading.Thread(target=runpy.run_path, args=(server, None, "__main__"), daemon=True).start()
    while True:
        now = time.time()
        path.with_suffix(".new").write_text(json.dumps(record | {"ended": now}))
        path.with_suffix(".new").replace(path)
        if now >= ends:
            return
        time.sleep(0.1)


if __name__ == "__main__":
    main(*sys.argv[1:])
