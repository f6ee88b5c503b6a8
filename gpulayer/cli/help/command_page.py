"""The two pages of a command: `-h` has examples and the common options, and `--help` has everything.

cyclopts supplies the usage, the description and the options. Its own formatters either need rich or do not align.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

lazy from cyclopts import App
lazy from cyclopts.help import HelpEntry, HelpPanel

from gpulayer.cli.help.declaration import help_of
from gpulayer.cli.help.layout import columns, page, paragraphs
from gpulayer.cli.help.placeholders import placeholder_of

# The titles that cyclopts gives to positional arguments and to options without a group, and that of connection.py.
_ARGUMENTS, _UNGROUPED, _CONNECTION = "Arguments", "Parameters", "Connection"


class Row(NamedTuple):
    """One argument or option."""

    name: str
    """Its long spelling, such as `--gpus`."""
    label: str
    text: str


@dataclass
class _Collected:
    """A cyclopts HelpFormatter that prints nothing, and keeps what it is given."""

    usage: str = ""
    description: str = ""
    panels: dict[str, list[Row]] = field(default_factory=dict)

    def __call__(self, console: Any, options: Any, panel: HelpPanel) -> None:
        self.panels[_plain(panel.title)] = [_row_of(entry) for entry in panel.entries]

    def render_usage(self, console: Any, options: Any, usage: Any) -> None:
        self.usage = _plain(usage).strip().removeprefix("Usage:").strip()

    def render_description(self, console: Any, options: Any, description: Any) -> None:
        self.description = _plain(description)


def full_page(app: App, command: str) -> str:
    """Return the page of `--help`."""
    collected = _collect(app, command)
    sections = _sections(command, collected.panels)
    return page(
        _usage(command, collected),
        paragraphs(collected.description),
        _examples(command),
        *(_list(title, rows) for title, rows in sections.items()),
    )


def short_page(app: App, command: str) -> str:
    """Return the page of `-h`."""
    collected = _collect(app, command)
    arguments = collected.panels.pop(_ARGUMENTS, [])
    collected.panels.pop(_CONNECTION, None)
    options = {row.name: row for rows in collected.panels.values() for row in rows}
    if names := help_of(command).common_options.split():
        common = [options[name] for name in names]
        # The examples show the arguments of such a command, and there is no room for both.
        lists = [_list("Common options", common)]
        pointer = f"gpulayer {command} --help has the details, and {len(options) - len(common)} more options."
    else:
        lists = [_list(_ARGUMENTS, arguments), _list("Options", list(options.values()))]
        pointer = f"gpulayer {command} --help has the details."
    summary = collected.description.partition("\n\n")[0]
    return page(_usage(command, collected), paragraphs(summary), _examples(command), *lists, paragraphs(pointer))


def _collect(app: App, command: str) -> _Collected:
    collected = _Collected()
    app.help_formatter = collected
    app.help_print(command.split())
    return collected


def _sections(command: str, panels: dict[str, list[Row]]) -> dict[str, list[Row]]:
    """Move the command's ungrouped options into the sections that it declares."""
    ungrouped = {row.name: row for row in panels.get(_UNGROUPED, ())}
    own = {title: [ungrouped.pop(name) for name in names.split()] for title, names in help_of(command).sections.items()}
    sections = {_ARGUMENTS: panels.get(_ARGUMENTS, [])}
    sections |= {title: rows for title, rows in own.items() if title not in panels}
    sections["Other options" if own else "Options"] = list(ungrouped.values())
    for title, rows in panels.items():
        if title not in (_ARGUMENTS, _UNGROUPED):
            sections[title] = [*own.get(title, ()), *rows]
    return sections


def _usage(command: str, collected: _Collected) -> str:
    trailing = help_of(command).arguments
    return "Usage: " + collected.usage.replace("[ARGS...]", "[ARGS]").replace("[ARGS]", trailing)


def _examples(command: str) -> str:
    # A command is never wrapped, so that it can be copied.
    lines = [f"  # {purpose}\n  {line}" for purpose, line in help_of(command).examples.items()]
    return "\n".join(["Examples:" if len(lines) > 1 else "Example:", *lines])


def _list(title: str, rows: list[Row]) -> str:
    return columns(title, ((row.label, row.text) for row in rows))


def _row_of(entry: HelpEntry) -> Row:
    name = "".join(entry.positive_names[:1])  # a positional argument has none
    # A repeatable option is shown with one value.
    label = ", ".join(entry.display_labels_with_metavar).replace("...", "")
    metavar = (entry.metavar or "").replace("...", "")
    is_only_a_type = metavar in ("STR", "INT", "FLOAT")
    if is_only_a_type and label.endswith(metavar):
        label = label.removesuffix(metavar) + placeholder_of(name)
    text = _plain(entry.description)
    if entry.choices:
        text += f" ({', '.join(entry.choices)})"
    return Row(name, label, text)


def _plain(renderable: Any) -> str:
    """Return the text of a string, or of one of the objects in which cyclopts wraps text for rich."""
    if renderable is None:
        return ""
    if isinstance(renderable, str):
        return renderable
    for name in ("plain", "primary_renderable"):
        inner = getattr(renderable, name, None)
        if inner is not None:
            return _plain(inner)
    return str(renderable)
