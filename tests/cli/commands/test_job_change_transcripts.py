"""The requests and the output of job restart, scale, stop, cancel, hold, keep, move and files."""

from gpulayer.model.errors import Refused
from gpulayer.model.reasons.commands import HELD
from gpulayer.model.reasons.nodes import NODE_AWAY_REASONS
from gpulayer.model.reasons.service_files import MOVE_FAILED
from tests.cli.commands.responses import (
    DAY,
    DENIED,
    NO_LEADER,
    NOW,
    TRAIN,
    UNKNOWN,
    WEB,
    caller,
    page,
    reason,
    status,
    two_replicas,
    with_replica,
)
from tests.cli.commands.scripted_shell import InTurn, Stream

ENDED = Refused("job train has ended already", hint="see gpulayer job status train")
WROTE = {"GET /jobs/web/new-files": {"names": ["data.db"]}}


def two_groups():
    web = two_replicas()
    return web | {"replicas": [web["replicas"][0] | {"index": index, "rank": index % 2} for index in range(4)]}


def cancelled(name, state="stopping", **more):
    return {"id": f"j-{name}", "name": name, "state": state} | more


def cancels(*names):
    return {f"POST /jobs/{name}/cancel": cancelled(name) for name in names}


def test_a_restart_names_the_replicas_or_the_groups(shell):
    def restarts(*replicas, **more):
        return {"POST /jobs/web/restart": WEB | {"replicas": list(replicas)} | more}

    shell.script = {"GET /jobs/web": two_replicas()}
    shell.run_with_json("job restart web", restarts(0, 1))
    shell.run("job restart web.1", restarts(1))
    shell.run("job restart web", restarts(0, skipped=["web.1 is not placed"]))
    shell.run("job restart web.2")
    shell.script = {"GET /jobs/web": two_groups()}
    shell.run("job restart web", restarts(0, 1), "with groups")
    shell.run("job restart web.3", restarts(1), "with groups")
    shell.run("job restart web.1", restarts(1) | {"GET /jobs/web": two_groups() | {"kind": "batch"}}, "a gang")
    shell.assert_transcript()


def test_scaling_says_which_files_stay_behind(shell):
    def scales(count, *stopped, warning=None):
        return {"POST /jobs/web/scale": WEB | {"replicas": count, "stopped": list(stopped), "warning": warning}}

    shell.script = WROTE | {"GET /jobs/web": two_replicas(), "GET /jobs/web/spec": {"stateful": False}}
    shell.run_with_json("job scale web 2 --detach", scales(2))
    shell.run("job scale web 3 --detach", scales(3, warning=reason("too_large", "only 2 GPUs exist", "add a node")))
    shell.run("job scale web 1 --detach", scales(1, 1))
    shell.run("job scale web 0 --detach", scales(0, 0, 1))
    shell.script["GET /jobs/web/spec"] = {"stateful": True}
    shell.run("job scale web 0 --detach", scales(0, 0, 1), "stateful")
    shell.run("job scale web 1 --detach", scales(1, 1), "stateful")
    for arguments in ("web +1", "web -5", "web many", "web.1 2", "web 2 --wait 1m --detach"):
        shell.run(f"job scale {arguments}")
    shell.run("job scale web +1", {"GET /jobs/web": two_groups()}, "with groups")
    shell.assert_transcript()


def test_stop_replaces_or_removes_one_replica(shell):
    shell.script = WROTE | {"GET /jobs/web": two_replicas(), "POST /jobs/web/stop": WEB | {"replicas": 1}}
    shell.run_with_json("job stop web.1 --detach")
    shell.run("job stop web.1 --shrink --detach")
    shell.run("job stop web.2 --detach", {"GET /jobs/web": two_groups()}, "with groups")
    shell.run("job stop web")
    shell.run("job stop web.7")
    shell.run_with_json(
        "job stop train.2", {"GET /jobs/train": status("a running sweep"), "POST /jobs/train/stop": TRAIN}
    )
    shell.assert_transcript()


def test_cancel_goes_on_after_a_refusal_but_not_after_an_unknown_name(shell):
    shell.script = cancels("web", "train") | {"GET /jobs/web": WEB, "GET /jobs/train": TRAIN, "GET /jobs/typo": UNKNOWN}
    shell.run_with_json("job cancel web --force")
    shell.run("job cancel j-web")
    shell.run_with_json("job cancel train web", {"POST /jobs/train/cancel": ENDED})
    shell.run("job cancel train --json", {"POST /jobs/train/cancel": ENDED})
    shell.run("job cancel train web", {"POST /jobs/train/cancel": ENDED, "POST /jobs/web/cancel": DENIED})
    shell.run("job cancel web", {"POST /jobs/web/cancel": cancelled("web", files_kept_days=30)})
    for arguments in ("web typo", "typo", "", "web --owner bob", "web.1"):
        shell.run(f"job cancel {arguments}".strip())
    shell.assert_transcript()


def batch(jobs, remaining=0):
    return page(*jobs, remaining=remaining, next="more" if remaining else None)


def test_cancel_takes_patterns(shell):
    live = page(cancelled("lr-2"), cancelled("lr-1"))
    shell.script = cancels("lr-1", "lr-2") | {"GET /jobs": live, "GET /jobs/lr-1": cancelled("lr-1")}
    shell.script |= {"GET /whoami": caller(), "POST /cancel": batch([cancelled("lr-2"), cancelled("lr-1")])}
    shell.run_with_json("job cancel 'lr-*' --force")
    shell.run("job cancel lr-1 'lr-*'", {"POST /cancel": batch([cancelled("lr-2")])})
    shell.run("job cancel 'lr-*'", {"POST /cancel": batch([cancelled("lr-1")])}, "lr-2 ends meanwhile")
    shell.run("job cancel 'lr-*'", {"POST /cancel": DENIED})
    shell.run("job cancel 'lr-*'", {"GET /jobs": InTurn(live, page())}, "all have ended")
    shell.run("job cancel 'rl-*'", {"GET /jobs": page()})
    shell.run("job cancel '*'", {"GET /jobs": page()})
    shell.assert_transcript()


def test_cancel_can_wait_until_the_processes_are_gone(shell):
    stopping = status("a batch job that is being cancelled")
    gone = status("a batch job that was cancelled in the queue")
    shell.script = cancels("train") | {"GET /jobs/train": stopping, "GET /jobs/train/watch": Stream(stopping, 3, gone)}
    shell.run_with_json("job cancel train --wait 30s")
    shell.run_with_json("job cancel train --wait 30s", {"POST /jobs/train/cancel": cancelled("train", "cancelled")})
    shell.script["GET /jobs/train/watch"] = Stream(stopping, 40)
    shell.run("job cancel train --wait 30s")
    shell.run("job cancel train --wait 30s --force", {"GET /jobs/train": InTurn(stopping, NO_LEADER)})
    away = with_replica(
        stopping, warning=reason(min(NODE_AWAY_REASONS), "gpu1 is unreachable"), next="ends when it is back"
    )
    shell.run("job cancel train --wait 30s", {"GET /jobs/train": with_replica(away, state="stopping")})
    slow = with_replica(stopping, state="stopping", warning=reason("low_disk", "the disk is nearly full"))
    shell.run("job cancel train --wait 30s", {"GET /jobs/train": slow}, "with another warning")
    shell.assert_transcript()


def test_cancelling_an_owner_pauses_their_schedules_first(shell):
    schedules = [
        {"name": "nightly", "owner": "bob", "paused": False},
        {"name": "old", "owner": "bob", "paused": True},
        {"name": "other", "owner": "eve", "paused": False},
    ]
    shell.script = {"GET /whoami": caller(), "GET /schedules": {"schedules": schedules}}
    shell.script |= {"POST /schedules/nightly/pause": {}, "POST /cancel": batch([cancelled("web")])}
    shell.run_with_json("job cancel --owner bob --force")
    shell.run("job cancel --owner bob", {"GET /whoami": caller(role="agent"), "POST /cancel": batch([])}, "as an agent")
    shell.script["GET /schedules"] = {"schedules": []}
    many = [cancelled(f"db{number}", files_kept_days=30) for number in range(21)]
    pages = InTurn(batch([cancelled("a", "cancelled")], 21), batch(many[:1], 20), batch(many[1:]))
    shell.run("job cancel --owner bob", {"POST /cancel": pages})
    partly = {"POST /cancel": DENIED, "GET /jobs": page(WEB)}
    shell.run("job cancel --owner bob --force", partly | cancels("web"), "one by one")
    shell.run("job cancel --owner bob", partly | {"POST /jobs/web/cancel": DENIED}, "one by one")
    shell.assert_transcript()


def test_a_hold_waits_until_the_command_has_stopped(shell):
    web = two_replicas()
    held = with_replica(web, 1, state="unready", reason=reason(HELD.code, ""))
    unready = with_replica(web, 1, state="unready")
    stopping = with_replica(held, 1, state="stopping")
    shell.script = {"GET /jobs/web": InTurn(web, unready, stopping, held), "GET /jobs/train": TRAIN}
    shell.run_with_json("job hold web.1", {"POST /jobs/web/hold": WEB | {"replicas": [1], "whole_job": False}})
    shell.run("job hold web --wait 1s", {"POST /jobs/web/hold": WEB | {"replicas": [0], "whole_job": False}})
    whole = TRAIN | {"replicas": [], "whole_job": True}
    shell.run_with_json("job hold train", {"POST /jobs/train/hold": whole})
    shell.run("job release train", {"POST /jobs/train/release": whole})
    shell.run("job release web", {"POST /jobs/web/release": WEB | {"replicas": [0, 1], "whole_job": False}})
    shell.run("job release web.1 --json", {"POST /jobs/web/release": WEB | {"replicas": [1], "whole_job": False}})
    shell.assert_transcript()


def test_keep_says_how_long_the_results_stay(shell):
    def keeps(**more):
        results = {"kept": True, "removed_sandboxes": 0, "kept_until_utc": None, "on_former_node": False}
        return {"POST /jobs/train/keep": TRAIN | {"results": results | more}}

    shell.run_with_json("job keep train", keeps())
    shell.run("job keep train", keeps(removed_sandboxes=2, removed_at_utc=NOW - 90, removed_from="gpu2"))
    shell.run("job keep train", keeps(on_former_node=True))
    shell.run("job keep train --release", keeps(kept=False))
    shell.run("job keep train --release", keeps(kept=False, kept_until_utc=NOW + DAY))
    shell.run("job keep train.1", keeps(kept_tasks=[1]))
    shell.assert_transcript()


def moves(node="gpu2", previous_node="gpu1", replica=0):
    moved = {"replica": replica, "node": node, "previous_node": previous_node, "previous_attempt": 1}
    return {"POST /jobs/web/move": WEB | moved}


def test_a_move_says_what_stays_on_the_old_node(shell):
    shell.script = {"GET /jobs/web": status("a running service")}
    shell.run("job move web")
    shell.run_with_json("job move web.0 gpu2 --detach", moves())
    shell.run("job move web gpu1 --detach", moves("gpu1"))
    shell.run("job move web gpu2 --detach", moves(previous_node=None), "it has never started")
    shell.run("job move web --empty --detach", moves(None))
    shell.run("job move web --empty --detach", moves(None, None), "it has never started")
    shell.run_with_json("job move web.1 gpu2", moves(replica=1))
    shell.assert_transcript()


def test_a_move_waits_for_room_and_reports_a_failed_copy(shell):
    web = status("a running service")
    waits = with_replica(web, warning=reason("move_waits", "waits for a free GPU on gpu2", "stop a job there"))
    failed = with_replica(web, warning=reason(MOVE_FAILED.code, "the disk of gpu2 is full", "free some space"))
    moved = with_replica(web, node="gpu2", attempt=2)
    shell.script = moves() | {"GET /jobs/web": web, "GET /jobs/web/logs": Stream()}
    shell.run("job move web gpu2 --wait 30s", {"GET /jobs/web/watch": Stream(waits, 2, web, waits, waits, 40)})
    shell.run("job move web gpu2", {"GET /jobs/web/watch": Stream(waits, failed)})
    arrives = {"GET /jobs/web/watch": InTurn(Stream(waits, moved), Stream(moved))}
    shell.run("job move web gpu2", arrives)
    shell.run("job move web gpu2", arrives | {"GET /jobs/web": InTurn(web, web, failed)}, "it goes back")
    shell.assert_transcript()


def directory(attempt, state, replica=0, **more):
    usual = {"replica": replica, "attempt": attempt, "node": "gpu1", "revision": 1, "state": state, "bytes": None}
    commands = {"copy_command": f"gpulayer job cp --attempt {attempt} web.{replica}:. DIR", "restore_command": None}
    return usual | commands | {"left_at_utc": None} | more


def test_files_lists_restores_and_discards_directories(shell):
    earlier = directory(1, "kept", bytes=2048, left_at_utc=NOW - DAY)
    listed = {"directories": [directory(2, "current"), earlier, directory(1, "current", 1)]}
    shell.script = {"GET /jobs/web": two_replicas(), "GET /jobs/web/directories": listed}
    shell.run("job files web")
    shell.run_with_json("job files web.1")
    shell.run("job files web.2")
    for attempt, previous in ((1, 2), (2, None)):
        restored = {"POST /jobs/web/directories/restore": WEB | {"replica": 0, "previous_attempt": previous}}
        shell.run_with_json(f"job files web.0 --restore {attempt} --detach", restored)
    for is_deleted in (True, False):
        discarded = {"POST /jobs/web/directories/discard": {"directory": earlier, "is_deleted": is_deleted}}
        shell.run_with_json("job files web.0 --discard 1", discarded)
    for options in ("--restore 1 --discard 1", "--save a.tar --load a.tar", "--stop", "--restore 1 --wait 1m --detach"):
        shell.run(f"job files web {options}")
    shell.assert_transcript()
