"""Repeat routines once a week, and report what grows without a bound: `python -m tests.virtual.routines 50 update`.

The table in docs/contributing/file-rules.md#what-grows-with-use states the bounds. rounds.py has the routines.
"""

import sys
from functools import partial

import trio

from tests.virtual import __main__ as runner
from tests.virtual import edges

WEEK = 7 * 86400
# After a jump, the nodes find each other again. After a round, they delete and measure in the background.
SETTLE_SECONDS = 30
# By then, a service has its ten earlier revisions, and the first files have expired.
EARLY_ROUND = 20
# The Raft log is cut to this many entries, so that it reaches its bound in the first rounds.
LOG_ENTRIES = 20


async def repeat(times, names, _options, root):
    from tests.virtual import gauges
    from tests.virtual.lab import Lab
    from tests.virtual.rounds import ROUTINES

    _shorten_raft_log()
    measured_rounds = (EARLY_ROUND, (EARLY_ROUND + times) // 2, times) if times > EARLY_ROUND else ()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(edges.jump_over_waits)
        lab = Lab(2, root, nursery, has_stateful=True)
        await lab.form()
        routines = [ROUTINES[name](lab) for name in names]
        for routine in routines:
            await routine.prepare()

        readings = gauges.Readings(root / "readings.json")
        for number in range(1, times + 1):
            edges.CLOCK.jump(WEEK)
            await trio.sleep(SETTLE_SECONDS)
            for routine in routines:
                await routine.round(number)
            if number in measured_rounds:
                await trio.sleep(SETTLE_SECONDS)
                readings.take(number, lab.hosts)
        nursery.cancel_scope.cancel()

    print(f"{times} rounds of {', '.join(names)}")
    is_breached = False
    for gauge, per_round in readings.steady_growth().items():
        is_allowed = per_round <= sum(routine.allowance(gauge) for routine in routines)
        print(f"  {'grows' if is_allowed else 'BREACH'}: {gauge}, by {per_round:.1f} in each round")
        is_breached |= not is_allowed
    return is_breached


def _shorten_raft_log():
    from gpulayer.node import startup
    from gpulayer.node.raft import raft_server, snapshots
    from tests.virtual import hosts

    hosts.CONFIG = f"storage.snapshot_every = {LOG_ENTRIES}\n{hosts.CONFIG}"
    for module in (startup, raft_server, snapshots):
        module.TRAILING_ENTRIES = LOG_ENTRIES


if __name__ == "__main__":
    _, count, *chosen = sys.argv
    del sys.argv[1:]
    runner.run = partial(repeat, int(count), chosen)
    sys.exit(runner.main())
