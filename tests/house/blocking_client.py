"""Generate gpulayer/client/sync.py from aio.py by textual replacement, as httpcore does with unasync.

For example, `return await anyio.to_thread.run_sync(code_diff, transport.blocking(), job)` becomes
`return code_diff(transport, job)`. Code that needs more than a replacement belongs in aio_base.py and sync_base.py.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "gpulayer/client/aio.py"
PATH = ROOT / "gpulayer/client/sync.py"

HEADER = '''\
# Generated from aio.py by `python -m tests.house.regenerate`. Do not edit.
"""The blocking client, which the CLI uses too.

    client = connect()
    job = client.submit(service(["python", "serve.py"], replicas=2))
    job.endpoints(wait=120)

Results are the API's JSON documents (docs/reference/http-api.md), as dicts with the types of `gpulayer.types`. Failures
raise a subclass of GpulayerError. Methods that send one request are written in cluster_calls.py and job_calls.py.
"""
'''
# Patterns and their replacements, which are applied in this order.
RULES = (
    # A direct call adds no frame, so a warning's `stacklevel` still names the user's line.
    (r"anyio\.to_thread\.run_sync\(\s*(\w+),", r"\1("),
    (r"\.blocking\(\)", ""),
    (r"import anyio\nimport anyio\.to_thread\n", "import time\n"),
    (r"anyio\.sleep", "time.sleep"),
    (r"\basync (def|with|for) ", r"\1 "),
    (r"\bawait ", ""),
    (r"\baclosing\b", "closing"),
    (r"\bAsync(Generator|Transport)\b", r"\1"),
    (r"Coroutine\[Any, Any, (\w+)\]", r"\1"),
    (r" Coroutine,", ""),
    (r"\baio_transport\b", "transport"),
    (r"\baio_base\b", "sync_base"),
    (r"<aio\.", "<"),
    (r"  # noqa: ASYNC.*", ""),
    (
        r"Only its streams keep connections open, and tasks may share it",
        "It keeps no connection open, and threads may share it",
    ),
)


def source() -> str:
    _, _, code = SOURCE.read_text().split('"""', 2)  # drop the module's docstring
    for pattern, replacement in RULES:
        code, count = re.subn(pattern, replacement, code)
        assert count, f"nothing in {SOURCE.name} matches {pattern!r} any more"
    with_sorted_imports = _ruff(HEADER + code, "check", "--select", "I", "--fix-only")
    return _ruff(with_sorted_imports, "format")


def _ruff(code: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(PATH)]
    return subprocess.check_output(command, input=code, text=True, cwd=ROOT)


if __name__ == "__main__":
    PATH.write_text(source())
