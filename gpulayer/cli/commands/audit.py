"""gpulayer audit."""

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.model.units import counted


@Help(examples={"Look for stray or missing processes.": "gpulayer audit"})
def audit(*, json: Json = False, connection: Connection = LOCAL) -> int:
    """Compare the processes on every host with its assignments.

    Exits with 1 if there is a difference or a node is unreachable.
    """
    found = connection.client().audit()
    differences = found["differences"]
    nodes = found["nodes"]
    silent = [each for each in nodes if each["error"] is not None]
    code = 1 if differences or silent else 0
    if json:
        print_json(found)
        return code
    for difference in differences:
        pids = ",".join(str(pid) for pid in difference["pids"])
        where = f"{difference['node']}: " if len(nodes) > 1 else ""
        print_line(f"{where}{difference['kind']}: {difference['text']}{pids and f' (pid {pids})'}")
        if difference["hint"]:
            note(f"hint: {difference['hint']}")
    for each in silent:
        print_line(f"{each['node']}: not checked: {each['error']}")
    print_line(
        f"{counted(len(differences), 'difference')}; {counted(found['replicas_checked'], 'replica')} and "
        f"{counted(found['processes_seen'], 'process', 'processes')} checked on "
        f"{', '.join(each['node'] for each in nodes if each['error'] is None)}"
    )
    return code
