"""Imported for its effect, before anything that logs: structlog without rich.

It would load rich for tracebacks in colour, with the value of every variable in them: a tenth of the daemon's start,
and secrets in the log.
"""

import sys

if "structlog" not in sys.modules and "rich" not in sys.modules:
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]
