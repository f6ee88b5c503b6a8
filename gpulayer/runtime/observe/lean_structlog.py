"""Import structlog without rich. Import this module before any module that logs.

structlog would load rich for tracebacks with variable values, which adds 10% to the daemon's startup time and can leak
secrets into the log.
"""

import sys

if "structlog" not in sys.modules and "rich" not in sys.modules:
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]
