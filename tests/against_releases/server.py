"""The service of the sequences. It answers each connection with what it has loaded, and with the notes that it has."""

import json
import os
import signal
import socket
import sys
from pathlib import Path

if os.environ["HAS_LOCK"]:
    os.mkdir("lock")  # it stays after a crash
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.rmdir("lock")))
if os.environ["SETUP"] == "venv":
    from big_library import MODEL
elif os.environ["MODEL_PATH"]:
    with open(os.environ["MODEL_PATH"]) as file:
        MODEL = file.read()
else:
    MODEL = "model"
with open("version") as file:
    VERSION = file.read()
if "broken" in (VERSION, os.environ["SETTING"]):
    sys.exit("this revision is broken")

listener = socket.create_server((os.environ["HOST"], int(os.environ["PORT"])))
while True:
    link, _ = listener.accept()
    with link:
        try:
            if not (label := link.recv(100).decode()):
                continue  # the daemon's check of the port
            notes = [name.removesuffix(".json") for name in os.listdir() if name.endswith(".json")]
            settings = Path("settings").read_text() if os.path.exists("settings") else None
            notes += ["its own settings"] if settings == "edited" else []
            if os.environ["WRITES"]:
                if settings == "default":
                    Path("settings").write_text("edited")  # a file of its bundle
                with open(f"{label}.json", "w") as file:
                    file.write(f"<<{label}>>")
            link.sendall(json.dumps({"loaded": [MODEL, VERSION, os.environ["SETTING"]], "notes": notes}).encode())
        except ConnectionError:
            pass
