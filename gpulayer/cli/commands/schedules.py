"""gpulayer schedule list, pause, resume, run and remove. `submit --cron` creates a schedule."""

from typing import Annotated, TypeAlias

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.later import shown_time
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_line, print_table
lazy from gpulayer.wire.api.responses.administration import ScheduleJson

_Name: TypeAlias = Annotated[str, Parameter(help="A name from `gpulayer schedule list`.")]
_Owner: TypeAlias = Annotated[str | None, Parameter(help="Needed if several other owners use that name.")]


@Help(examples={"List the schedules.": "gpulayer schedule list"})
def schedule_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the schedules, with their next times and their last runs."""
    found = connection.client().schedules()
    if json:
        print_json(found)
        return
    rows = []
    for each in found:
        last = "skipped" if each["problem"] else f"{each['last_job'] or '-'} {each['last_state'] or ''}".rstrip()
        rows.append(Row((each["name"], each["owner"], each["cron"], _next(each), last)))
    print_table(("SCHEDULE", "OWNER", "CRON", "NEXT", "LAST RUN"), rows, is_whole_elsewhere=True)
    for each in found:
        if each["problem"]:
            note(f"note: {each['name']} skipped its last time: {each['problem']}")


def _next(found: ScheduleJson) -> str:
    if found["next_utc"] is None:
        return "paused" if found["paused"] else "never"
    return shown_time(found["next_utc"], found["timezone"])


@Help(examples={"Pause a schedule.": "gpulayer schedule pause nightly"})
def schedule_pause(name: _Name, /, *, owner: _Owner = None, json: Json = False, connection: Connection = LOCAL) -> None:
    """Stop submitting a schedule's job. A run that has been submitted continues."""
    found = connection.client().pause_schedule(name, owner=owner)
    print_json(found) if json else note(f"paused {name}")


@Help(examples={"Continue it.": "gpulayer schedule resume nightly"})
def schedule_resume(
    name: _Name, /, *, owner: _Owner = None, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Continue a paused schedule. The times in between do not run."""
    found = connection.client().resume_schedule(name, owner=owner)
    print_json(found) if json else note(f"resumed {name}; next run: {_next(found)}")


@Help(examples={"Run its job now.": "gpulayer schedule run nightly"})
def schedule_run(name: _Name, /, *, owner: _Owner = None, json: Json = False, connection: Connection = LOCAL) -> None:
    """Submit a schedule's job now, and print its id. The schedule's times do not change."""
    made = connection.client().run_schedule(name, owner=owner)
    print_json(made) if json else print_line(made["id"])
    if warning := made["warning"]:
        note(f"warning: {warning['text']}")


@Help(examples={"Remove a schedule.": "gpulayer schedule remove nightly"})
def schedule_remove(name: _Name, /, *, owner: _Owner = None, connection: Connection = LOCAL) -> None:
    """Remove a schedule. A run that has been submitted continues."""
    connection.client().remove_schedule(name, owner=owner)
    note(f"removed the schedule {name}")
