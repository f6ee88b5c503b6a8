"""Print the gateways' recent requests."""

from gpulayer.cli.render import Row, ago, note, print_json, print_line, print_table
from gpulayer.model.units import format_latency
lazy from gpulayer.wire.api.responses.inference import RecentRequest, RecentRequestsJson

_HEADERS = ("ID", "ENDED", "OWNER", "KEY", "FROM", "MODEL", "TARGET", "HELD", "FIRST TOKEN", "TOKENS", "STATUS")
_CUT_OFF = ("length", "max_tokens", "max_output_tokens", "content_filter")


def print_requests(report: RecentRequestsJson, *, json: bool) -> None:
    if json:
        print_json(report)
    elif report["requests"]:
        print_table(
            _HEADERS,
            [_row(each) for each in reversed(report["requests"])],
            names=("OWNER", "MODEL", "TARGET"),
            optional=("KEY", "FROM", "TOKENS", "FIRST TOKEN", "MODEL"),
            is_whole_elsewhere=True,
        )
    else:
        print_line("No matching request is recorded.")
    if report["missing"]:
        note(f"warning: incomplete: no records from {', '.join(report['missing'])}")
        note("hint: gpulayer node list shows whether a node is down")


def _row(request: RecentRequest) -> Row:
    target = request["target"] or "-"
    if request["replica"] is not None:
        target += f".{request['replica']}"
    first_token = request["first_token_seconds"]
    cells = (
        request["id"],
        ago(request["ended_at_utc"]),
        request["owner"] or "-",
        request["key"] or "-",
        " via ".join(filter(None, (request.get("forwarded_for"), request.get("address")))) or "-",
        request["model"] or "-",
        target,
        format_latency(request["held_seconds"]),
        "-" if first_token is None else format_latency(first_token),
        "-" if request["input_tokens"] is None else f"{request['input_tokens']}+{request['output_tokens']}",
        f"{request['status'] or '-'} {request['outcome']}",
    )
    notes = [f"left {move['target']}: {move['reason']}" for move in request["moves"]]
    if request["reason"]:
        notes.append(request["reason"])
    if (finish := request.get("finish_reason")) in _CUT_OFF:
        notes.append(f"the answer was cut off (finish reason: {finish})")
    return Row(cells, notes)
