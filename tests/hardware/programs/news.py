"""How the programs in this directory report to a case. They run in the host's Python, which may be as old as 3.10."""

import json
import os


def tell(event, **values):
    print(json.dumps({"event": event, "pid": os.getpid(), "uid": os.geteuid(), **values}), flush=True)
