"""Format the answers of a host's GPU drivers as a report that the tests can replay. Pure.

The tests keep real hosts as the output of `nvidia-smi -q -x`, and AMD's topology as rows of a path and a line. A report
has that form, with these additions:

    <nvml_error function="nvmlDeviceGetName" code="15">   a call has failed, for the host or the device around it
    <unanswered function="…" end="hang">                  a call has not returned
    <kfd_topology>                                        the rows of AMD's topology
    <gpulayer>                                            the versions of gpulayer, Python and the kernel
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from xml.etree.ElementTree import Element, SubElement, indent, tostring

TEXT_CHARACTERS_MAX = 500


class Answers(NamedTuple):
    lines: Sequence[Mapping[str, Any]]
    """As runtime/accelerators/recorder_child.py prints them."""
    status: int | None
    """The exit status of that program, or None if it did not end in time."""


class _Report:
    def __init__(self) -> None:
        self.root = Element("nvidia_smi_log")
        self._devices: dict[tuple[int, ...], Element] = {(): self.root}
        self._processes: dict[tuple[tuple[int, ...], int], Element] = {}

    def device(self, place: tuple[int, ...]) -> Element:
        if place not in self._devices:
            if len(place) == 1:
                self._devices[place] = SubElement(self.root, "gpu")
            else:
                self._devices[place] = SubElement(_at(self.device(place[:1]), "mig_devices"), "mig_device")
        return self._devices[place]

    def add(self, line: Mapping[str, Any]) -> None:
        place = tuple(line["place"])
        device = self.device(place)
        _set(device, line.get("fields", {}))
        if "error" in line:
            error = SubElement(device, "nvml_error", function=line["function"], code=str(line["error"]))
            error.text = _printable(line["text"])
        if "process" in line:
            self._add_process(place, line["pid"], line["process"])
        if rows := line.get("topology"):
            lines = ("\t".join(map(_printable, row.split("\t"))) for row in rows)
            SubElement(device, "kfd_topology").text = "\n".join(lines)

    def _add_process(self, place: tuple[int, ...], pid: int, fields: Mapping[str, str]) -> None:
        """A process that computes and draws is in two of the driver's lists, and has the type `C+G`."""
        if (known := self._processes.get((place, pid))) is not None:
            _set(known, {"type": f"{known.findtext('type')}+{fields['type']}"})
            return
        process = SubElement(_at(self.device(place), "processes"), "process_info")
        self._processes[place, pid] = process
        _set(process, fields)


def report_of(answers: Answers, versions: Mapping[str, str]) -> str:
    report = _Report()
    _set(SubElement(report.root, "gpulayer"), versions)
    for line in answers.lines:
        report.add(line)
    if answers.status != 0:
        last: Mapping[str, Any] = answers.lines[-1] if answers.lines else {"place": ()}
        end = "hang" if answers.status is None else f"exit status {answers.status}"
        SubElement(report.device(tuple(last["place"])), "unanswered", function=last.get("calling", ""), end=end)
    indent(report.root)
    return tostring(report.root, encoding="unicode") + "\n"


def _at(parent: Element, path: str) -> Element:
    for tag in path.split("/"):
        child = parent.find(tag)
        parent = SubElement(parent, tag) if child is None else child
    return parent


def _set(parent: Element, fields: Mapping[str, object]) -> None:
    for path, value in fields.items():
        _at(parent, path).text = _printable(str(value))


def _printable(text: str) -> str:
    """XML cannot hold most control characters, and a broken driver returns them."""
    return "".join(letter if letter.isprintable() else "?" for letter in text[:TEXT_CHARACTERS_MAX])
