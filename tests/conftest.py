"""For all tests."""

from __future__ import annotations

import signal

from hypothesis import HealthCheck, settings

# How long an example takes says something of the machine, which may stand still for a moment, and nothing of the code.
settings.register_profile("gpulayer", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("gpulayer")

# Started with `&` or nohup this process ignores these, and so would all that it starts: no test of Ctrl-C would end.
# A handler that does nothing is the same here, and is not inherited.
for _number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(_number) == signal.SIG_IGN:
        signal.signal(_number, lambda *_: None)
