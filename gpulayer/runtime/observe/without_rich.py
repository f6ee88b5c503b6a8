"""Import structlog and httpx without rich. Import this module before any module that logs.

structlog would load rich for tracebacks with variable values, which can leak secrets into the log. httpx would load it
for a command line of its own. Either adds 10% to the daemon's startup time.
"""

import sys

if "rich" not in sys.modules:
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import httpx  # noqa: F401
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]
