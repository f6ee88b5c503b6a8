"""The requests and the output of gpulayer notebook."""

from gpulayer.model.reasons.health import NOT_LISTENING
from gpulayer.model.reasons.queue import NO_CAPACITY
from tests.cli.commands.responses import WEB, reason, status, with_replica
from tests.cli.commands.scripted_shell import InTurn, Stream

NONE = {"id": None}
MINE = WEB | {"revision": 2, "notes": [], "move": None}
LINK = {"link": "https://gpu.example.org/web/?ticket=1", "notes": []}


def waits(why, **changes):
    return with_replica(status("a starting service", **changes), reason=why)


def script():
    web = status("a running service")
    notebook = {"GET /notebook": MINE, "POST /notebook": MINE, "POST /notebook/link": LINK}
    return notebook | {"GET /jobs/web": web, "GET /jobs/web/watch": Stream(web)}


def test_a_notebook_is_awaited_unless_it_is_usable_as_it_is(shell):
    shell.script = script()
    shell.run("notebook")
    shell.run("notebook --gpus 1")
    shell.run("notebook --gpu-model A100")
    shell.run("notebook --gpus 1 --detach", {"GET /notebook": NONE}, "the first start")
    placed = with_replica(status("a starting service"), sandbox="/srv/sandboxes/web.0")
    first = {
        "GET /notebook": NONE,
        "GET /jobs/web": placed,
        "POST /notebook": MINE | {"notes": ["it is installed first"]},
    }
    shell.run_with_json(
        "notebook", first | {"POST /notebook/link": LINK | {"notes": ["use a tunnel"]}}, "the first start"
    )
    shell.assert_transcript()


def test_each_new_reason_to_wait_and_each_offer_of_a_move_is_shown_once(shell):
    full = waits(reason(NO_CAPACITY.code, "0 of 1 GPU free on gpu1", "wait, or move it"))
    successor = {"reason": reason("pulling", "pulling the image")}
    statuses = Stream(
        waits(None, reason=None),
        waits(reason(NOT_LISTENING.code, "nothing listens yet")),
        waits(None, reason=reason("deferred", "it starts later")),
        waits(reason("installing", "1.5 MiB installed")),
        waits(reason("installing", "80.2 MiB installed")),
        with_replica(full, successor=successor),
        full,
        full,
        status("a running service", rolled_back={"revision": 1, "reason": None}),
    )
    offer = MINE | {"move": {"node": "gpu2", "text": "gpu2 has a free GPU"}}
    shell.script = script()
    shell.run("notebook --gpus 1", {"GET /jobs/web/watch": statuses, "GET /notebook": InTurn(MINE, offer)})
    shell.run("notebook", {"POST /notebook": offer})
    shell.assert_transcript()


def test_a_wait_for_a_notebook_ends_when_it_cannot_help(shell):
    crashes = reason("exited", "exit code 1")
    shell.script = script()
    for when, statuses in {
        "it is rolled back": Stream(waits(None, rolled_back={"revision": 2, "reason": crashes})),
        "it crashes": Stream(waits(crashes, crash_looping=True)),
        "it is parked": Stream(status("a parked service")),
        "it is cancelled": Stream(),
        "it is slow": Stream(waits(None, reason=None), 40),
        "Ctrl-C": Stream(KeyboardInterrupt()),
    }.items():
        shell.run("notebook --gpus 1 --wait 30s", {"GET /jobs/web/watch": statuses}, when)
    shell.assert_transcript()


def test_stopping_a_notebook_parks_it(shell):
    shell.script = script() | {"POST /jobs/web/scale": WEB}
    shell.run_with_json("notebook --stop --detach")
    shell.run("notebook --stop", {"GET /notebook": NONE})
    shell.run("notebook --stop --gpus 0")
    shell.run("notebook --stop --gpu-model A100")
    shell.assert_transcript()
