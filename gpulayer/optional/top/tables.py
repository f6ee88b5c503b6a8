"""Turn an overview (wire/api/overview.py) into the totals and tables of `gpulayer top`. Pure.

Every table lists problems first, so that they are visible in a cluster that exceeds the screen.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import NamedTuple

from gpulayer.cli.commands.nodes import gpus_of, is_troubled, reserved_names, short_names, state_of, troubles
from gpulayer.cli.layout import Cell, Column, Line, Part, Style, Table
from gpulayer.cli.render import first_of, job_state, reason_sentence
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.model.units import counted, format_duration, format_latency
from gpulayer.optional.top.paint import LEVELS
lazy from gpulayer.wire.api.node_types import NodeDevice
lazy from gpulayer.wire.api.overview import Overview, OverviewJobJson, OverviewNodeJson

# A shorter pause is normal between requests, or while a model loads.
IDLE_SECONDS_MIN = 60.0
LEGEND = f"· free  {LEVELS[0]}-{LEVELS[-1]} use  # held  r reserved  i idle  f foreign  ! unusable  ? unknown"
_BAR_WIDTH = 10
_DIGITS = re.compile(r"([0-9]+)")
_JOB_STYLES: Mapping[str, Style] = {
    **dict.fromkeys(("running", "ready"), "good"),
    **dict.fromkeys(("crash-looping", "failed", "lost"), "bad"),
    **dict.fromkeys(("succeeded", "cancelled", "idle", "parked"), "dim"),
}

_NODE_COLUMNS = (
    Column("NODE", width_min=12, is_name=True),
    Column("STATE", width_min=16),
    Column("GPUS", width_min=8),
    Column("HELD", is_number=True, hide_order=6),
    Column("USE", is_number=True, hide_order=7),
    Column("GPU MEM", is_number=True, hide_order=4),
    Column("CPU", is_number=True, hide_order=3),
    Column("RAM", is_number=True, hide_order=2),
    Column("MODEL", width_min=16, hide_order=1, is_name=True),
    Column("NOTE", width_min=16, hide_order=5),
)
_GPU_COLUMNS = (
    Column("NODE", width_min=10, is_name=True),
    Column("GPU", width_min=6, is_name=True),
    Column("MODEL", width_min=16, hide_order=2, is_name=True),
    Column("USE", is_number=True),
    Column("", hide_order=1),
    Column("MEMORY", is_number=True, hide_order=3),
    Column("HELD BY", width_min=12),
    Column("NOTE", width_min=12, hide_order=4),
)
_JOB_COLUMNS = (
    Column("JOB", width_min=14, is_name=True),
    Column("STATE"),
    Column("READY", is_number=True, hide_order=9),
    Column("GPUS", is_number=True, hide_order=6),
    Column("USE", is_number=True, hide_order=7),
    Column("REQ/S", is_number=True, hide_order=8),
    Column("ERR/S", is_number=True, hide_order=4),
    Column("TOK/S", is_number=True, hide_order=4),
    Column("TTFT", is_number=True, hide_order=3),
    Column("RESTARTS", is_number=True, hide_order=2),
    Column("AGE", is_number=True, hide_order=3),
    Column("NODE", width_min=12, hide_order=1, is_name=True),
    Column("NOTE", width_min=16, hide_order=5),
)
_QUEUE_COLUMNS = (
    Column("QUEUED", width_min=14, is_name=True),
    Column("PRIORITY", is_number=True, hide_order=1),
    Column("NEEDS", hide_order=2),
    Column("AGE", is_number=True, hide_order=3),
    Column("REASON", width_min=24),
)


class _Gpu(NamedTuple):
    device: NodeDevice
    is_known: bool
    """Whether its node is up. Otherwise it has no readings."""
    held: float
    percent: int | None
    used_mib: int | None
    idle_seconds: float
    """0 unless it has been held but idle for IDLE_SECONDS_MIN."""


class Tables:
    """The content of one overview. Each table is built when it is first shown."""

    def __init__(self, overview: Overview) -> None:
        self.overview = overview
        self._nodes = sorted(overview["nodes"].values(), key=lambda node: _natural(node["name"]))
        self._gpus = {node["id"]: [self._gpu(node, device) for device in gpus_of(node)] for node in self._nodes}
        self._all_gpus = [gpu for gpus in self._gpus.values() for gpu in gpus]
        self._queued = [job for job in overview["jobs"].values() if job["state"] == "waiting"]
        self._started = [job for job in overview["jobs"].values() if job["state"] != "waiting"]

    def _gpu(self, node: OverviewNodeJson, device: NodeDevice) -> _Gpu:
        is_known = node["state"] in ("alive", "suspect")
        use = self.overview["gpu_use"].get(node["id"], {}).get(device["uuid"]) if is_known else None
        held = sum(holder["share"] for holder in device["held_by"])
        if use is None:
            return _Gpu(device, is_known, held, None, None, 0.0)
        idle = self.overview["at_utc"] - since if held and (since := use["idle_since_utc"]) is not None else 0.0
        idle = idle if idle >= IDLE_SECONDS_MIN else 0.0
        return _Gpu(device, is_known, held, use["percent"], use["memory_used_mib"], idle)

    def _age(self, at_utc: float) -> str:
        return _duration(self.overview["at_utc"] - at_utc)

    @cached_property
    def totals(self) -> list[Line]:
        """Short groups, which the screen arranges in lines."""
        gpus = self._all_gpus
        rates = self.overview["requests"].values()
        states = Counter(_state_name(node) for node in self._nodes if node["state"] != "alive")
        live = [job for job in self._started if job["state"] not in ENDED_STATES]
        queued = len(self._queued) + self.overview["waiting_omitted"]
        groups = [
            _listed(
                (counted(len(self._nodes), "node"), "bold"), *(_count(n, state, "bad") for state, n in states.items())
            ),
            _listed(
                (f"{_share(sum(gpu.held for gpu in gpus))}/{len(gpus)} GPUs held", "bold"),
                (f"{use} use" if (use := _mean_use(gpus)) else "", ""),
                _count(sum(bool(gpu.idle_seconds) for gpu in gpus), "idle", "warning"),
                _count(sum(bool(gpu.device["unhealthy"]) for gpu in gpus), "unhealthy", "bad"),
            ),
            _listed(
                (counted(len(live), "job"), "bold"),
                _count(sum(map(_has_problem, live)), "with problems", "bad"),
                _count(queued, "queued", "warning"),
            ),
        ]
        if rates:
            errors = sum(rate["errors_per_second"] for rate in rates)
            requests = sum(rate["requests_per_second"] for rate in rates)
            groups.append(
                _listed((f"{_rate(requests)} req/s", "bold"), (f"{_rate(errors)} err/s" if errors else "", "bad"))
            )
        return groups

    @cached_property
    def nodes(self) -> Table:
        def urgency(node: OverviewNodeJson) -> tuple[bool, ...]:
            has_idle = any(gpu.idle_seconds for gpu in self._gpus[node["id"]])
            return node["state"] == "alive", not (is_troubled(node) or node["warnings"]), not has_idle

        return Table(_NODE_COLUMNS, [self._node_row(node) for node in sorted(self._nodes, key=urgency)])

    def _node_row(self, node: OverviewNodeJson) -> list[Cell]:
        gpus = self._gpus[node["id"]]
        is_alive = node["state"] == "alive"
        load = self.overview["load"].get(node["id"]) if is_alive else None
        state = ",".join([state_of(node), *(mark for mark in node["marks"] if mark != node["state"])])
        style: Style
        if not is_alive:
            style = "bad"
        elif node["marks"]:
            style = "warning"
        else:
            style = "good"
        notes = [*troubles(node, with_gpus=False), *node["conditions"], *node["warnings"]]
        if "shut_down" in node["conditions"]:
            state = "shut down"
            notes = [node["reason"] or state, f"switch on {node['name']}"]
        if unhealthy := sum(bool(gpu.device["unhealthy"]) for gpu in gpus):
            notes.append(f"{counted(unhealthy, 'GPU')} unhealthy")
        if idle := sum(bool(gpu.idle_seconds) for gpu in gpus):
            notes.append(f"{counted(idle, 'GPU')} idle")
        return [
            node["name"],
            (state, style),
            [_symbol(gpu) for gpu in gpus],
            f"{_share(sum(gpu.held for gpu in gpus))}/{len(gpus)}" if gpus else "",
            _mean_use(gpus),
            _memory([gpu for gpu in gpus if gpu.used_mib is not None]),
            f"{load['cpu_percent']}%" if load else "",
            f"{load['memory_percent']}%" if load else "",
            ", ".join(dict.fromkeys(gpu.device["model"] for gpu in gpus)),
            ("; ".join(dict.fromkeys(notes)), "warning"),
        ]

    @property
    def gpu_count(self) -> int:
        return len(self._all_gpus)

    @cached_property
    def gpus(self) -> Table:
        rows: list[tuple[bool, list[Cell]]] = []
        for node in self._nodes:
            names = short_names(gpus_of(node), node["id"])
            for gpu in self._gpus[node["id"]]:
                holders = ", ".join(
                    f"{each['name']}.{each['replica']}" + ("" if each["share"] == 1 else f" ({each['share']:g})")
                    for each in gpu.device["held_by"]
                )
                note = _gpu_note(node, gpu)
                cells: list[Cell] = [
                    node["name"],
                    names[gpu.device["uuid"]],
                    gpu.device["model"],
                    _mean_use([gpu]),
                    _bar(gpu.percent),
                    _memory([gpu]),
                    holders or ("-" if note[0] else "free", "dim"),
                    note,
                ]
                rows.append((not note[0], cells))
        return Table(_GPU_COLUMNS, [cells for _, cells in sorted(rows, key=lambda row: row[0])])

    @cached_property
    def jobs(self) -> Table:
        holdings: dict[str, list[tuple[float, _Gpu]]] = {}
        for gpu in self._all_gpus:
            for holder in gpu.device["held_by"]:
                holdings.setdefault(holder["job"], []).append((holder["share"], gpu))
        live = [job for job in self._started if job["state"] not in ENDED_STATES]
        ended = [job for job in self._started if job["state"] in ENDED_STATES]
        live.sort(key=lambda job: (not _has_problem(job), job["kind"] != "service", _natural(job["name"])))
        ended.sort(key=lambda job: -(job["ended_at_utc"] or 0.0))
        return Table(_JOB_COLUMNS, [self._job_row(job, holdings.get(job["id"], [])) for job in (*live, *ended)])

    @property
    def live_count(self) -> int:
        """How many of the first rows of `jobs` have not ended."""
        return sum(job["state"] not in ENDED_STATES for job in self._started)

    def _job_row(self, job: OverviewJobJson, holdings: list[tuple[float, _Gpu]]) -> list[Cell]:
        state = job_state(job)
        rate = self.overview["requests"].get(job["id"])
        tasks = job["tasks"]
        has_ended = job["state"] in ENDED_STATES
        gpus = {id(gpu): gpu for _, gpu in holdings}.values()
        idle_gpus = sum(bool(gpu.idle_seconds) for gpu in gpus)
        if has_ended:
            ready = ""
        elif tasks:
            ready = str(tasks["running"])
        else:
            ready = f"{job['ready']}/{job['replicas']}"
        return [
            (job["name"], "dim" if has_ended else ""),
            (state, _JOB_STYLES.get(state, "warning")),
            ready,
            _share(sum(share for share, _ in holdings)) if holdings else "",
            _mean_use(gpus),
            _rate(rate["requests_per_second"]) if rate else "",
            (_rate(rate["errors_per_second"]), "bad" if rate["errors_per_second"] else "") if rate else "",
            _rate(rate["tokens_per_second"]) if rate and rate["tokens_per_second"] else "",
            format_latency(seconds) if rate and (seconds := rate["first_token_seconds"]) else "",
            str(job["restarts"] or ""),
            self._age(job["submitted_at_utc"]),
            first_of(job["node"], job["nodes"]),
            _job_notes(job, idle_gpus),
            " ".join(job["node_names"]),
        ]

    @cached_property
    def queue(self) -> Table:
        rows: list[list[Cell]] = []
        for job in sorted(self._queued, key=lambda job: (-job["priority"], job["submitted_at_utc"])):
            count = job["tasks"]["waiting"] if job["tasks"] else job["replicas"]
            needs = "no GPU"
            if job["gpus"]:
                unit = "GPUs" if job["gpus"] > 1 else "GPU"
                needs = f"{job['gpus']:g} {unit}"
            rows.append(
                [
                    job["name"],
                    str(job["priority"]),
                    needs if count == 1 else f"{count} x {needs}",
                    self._age(job["submitted_at_utc"]),
                    reason_sentence(job["reason"]) or "about to be placed",
                ]
            )
        if omitted := self.overview["waiting_omitted"]:
            rows.append([(f"{omitted} more", "dim"), "", "", "", ("see gpulayer job list", "dim")])
        return Table(_QUEUE_COLUMNS, rows)


def _job_notes(job: OverviewJobJson, idle_gpus: int) -> Cell:
    notes = []
    if job.get("user_job"):
        notes.append(f"by {job['owner']}")
    if tasks := job["tasks"]:
        failed = f", {tasks['failed']} failed" if tasks["failed"] else ""
        notes.append(f"{tasks['succeeded']}/{tasks['total']} done{failed}")
    if job_state(job) != "succeeded":
        notes.append(reason_sentence(job["warning"] or job["reason"]))
    if idle_gpus:
        notes.append(f"{counted(idle_gpus, 'GPU')} idle")
    text = "; ".join(filter(None, notes))
    if job["state"] in ENDED_STATES:
        return text, "dim"
    return text, "warning" if idle_gpus or _has_problem(job) else ""


def _has_problem(job: OverviewJobJson) -> bool:
    return bool(job["warning"] or job["crash_looping"] or job["state"] == "degraded")


def _gpu_note(node: OverviewNodeJson, gpu: _Gpu) -> Part:
    device = gpu.device
    if not gpu.is_known:
        return f"node {node['state']}", "bad"
    if device["unhealthy"]:
        return f"unhealthy: {device['unhealthy']}", "bad"
    if gpu.idle_seconds:
        return f"idle {_duration(gpu.idle_seconds)}", "warning"
    if names := reserved_names(device):
        return f"reserved for {', '.join(names)}", "warning"
    return f"foreign: {device['foreign']}" if device["foreign"] else device["blocked"] or "", "warning"


def _state_name(node: OverviewNodeJson) -> str:
    return "shut down" if "shut_down" in node["conditions"] else node["state"]


def _symbol(gpu: _Gpu) -> Part:
    if not gpu.is_known:
        return "?", "dim"
    if gpu.device["unhealthy"] or gpu.device["blocked"]:
        return "!", "bad"
    if gpu.idle_seconds:
        return "i", "warning"
    if gpu.held:
        return "#" if gpu.percent is None else LEVELS[min(gpu.percent, 99) * len(LEVELS) // 100], "good"
    if gpu.device["share_reserved"]:
        return "r", "warning"
    return ("f", "warning") if gpu.device["foreign"] else ("·", "dim")


def _bar(percent: int | None) -> Line:
    if percent is None:
        return []
    filled = round(min(percent, 100) * _BAR_WIDTH / 100)
    return [("|" * filled, "good"), ("·" * (_BAR_WIDTH - filled), "dim")]


def _mean_use(gpus: Iterable[_Gpu]) -> str:
    known = [gpu.percent for gpu in gpus if gpu.percent is not None]
    return f"{round(sum(known) / len(known))}%" if known else ""


def _memory(gpus: list[_Gpu]) -> str:
    total = f"{sum(gpu.device['memory_mib'] for gpu in gpus) / 1024:.0f}GiB"
    used = [gpu.used_mib for gpu in gpus if gpu.used_mib is not None]
    if used:
        return f"{sum(used) / 1024:.1f}/{total}"
    return total if gpus else ""


def _listed(*parts: Part) -> Line:
    line: Line = []
    for part in parts:
        if part[0]:
            line += [(", ", ""), part] if line else [part]
    return line


def _count(count: int, what: str, style: Style) -> Part:
    return f"{count} {what}" if count else "", style


def _share(gpus: float) -> str:
    return f"{gpus:.3f}".rstrip("0").rstrip(".")


def _rate(per_second: float) -> str:
    return f"{per_second:.0f}" if per_second >= 100 or not per_second else f"{max(per_second, 0.1):.1f}"


def _duration(seconds: float) -> str:
    """Format a duration without seconds beyond two minutes, so that most rows change rarely."""
    return format_duration(max(0, int(seconds)) if seconds < 120 else seconds // 60 * 60)


def _natural(name: str) -> list[str | int]:
    """Return a key that sorts gpu2 before gpu10."""
    return [int(part) if place % 2 else part for place, part in enumerate(_DIGITS.split(name))]
