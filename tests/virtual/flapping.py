"""Let one host's link flap under traffic to a service with two replicas: `python -m tests.virtual.flapping 100`."""

import shlex
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import trio

import gpulayer
from tests.virtual import __main__ as runner
from tests.virtual import edges

# With 8 s, only about every second flap is long enough for a loss.
DOWN_SECONDS = 12
UP_SECONDS = 9


async def flap(times, _options, root):
    from tests.virtual.hosts import eventually
    from tests.virtual.jobs import PROGRAM
    from tests.virtual.lab import Lab

    async with trio.open_nursery() as nursery:
        nursery.start_soon(edges.jump_over_waits)
        lab = Lab(2, root, nursery, has_stateful=False)
        steady, flapping = lab.hosts
        await steady.start_daemon()
        await lab.join(flapping)
        await trio.sleep(15)
        argv = (*PROGRAM, "serve", str(root / "web.journal"))
        await steady.client.submit(gpulayer.service(argv, name="web", replicas=2, gpus=1))

        async def is_whole():
            return (await lab.status("web"))["ready"] == 2

        async def problems():
            return [each for each in (await steady.client.status())["problems"] if each["code"] == "flapping"]

        assert await eventually(is_whole)
        sizes = []
        for _ in range(times):
            for is_plugged, seconds in ((False, DOWN_SECONDS), (True, UP_SECONDS)):
                flapping.set_cable(is_plugged=is_plugged)
                await trio.sleep(seconds)
                assert await lab.ask(SimpleNamespace(name="web")) is not None
            sizes.append(len(str(await lab.status("web"))))
        assert await eventually(is_whole)
        assert [each["attempt"] for each in (await lab.status("web"))["replicas"]] == [1, 1]
        assert max(sizes) < 2 * sizes[0], sizes

        (problem,) = await problems()
        assert problem["node"] == flapping.name
        series = f'gpulayer_member_flapping{{member="{flapping.name}"}} 1'
        assert series in (
            await output(
                ["curl", "-sf", "--unix-socket", steady.data_dir / "gpulayer.sock", "http://localhost/metrics"]
            )
        )
        command = shlex.split(problem["hint"].split("`")[1])
        await output([sys.executable, "-m", *command, "--data-dir", steady.data_dir])
        assert await problems() == []
        print(f"{times} flaps in {trio.current_time():.0f} virtual s")
        nursery.cancel_scope.cancel()


async def output(command):
    run = partial(subprocess.run, command, check=True, stdout=subprocess.PIPE, text=True)
    return (await trio.to_thread.run_sync(run)).stdout


if __name__ == "__main__":
    runner.run = partial(flap, int(sys.argv.pop()))
    sys.exit(runner.main())
