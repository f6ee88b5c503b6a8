"""Format help pages as plain text that fits the terminal.

Group pages come from the command table, without importing cyclopts. Command pages come from cyclopts with this
formatter, because its own either need rich or do not align. Every command loads this module, so its imports are lazy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cyclopts.help import HelpPanel

WIDTH_MAX = 100
_LABEL_WIDTH_MAX = 28

# Placeholders for option values that are more specific than TEXT.
_VALUES = {
    "DURATION": "--timeout --wait --for --deadline",
    "N": "--replica --tail --run --api-port --peer-port --gateway-port --uses",
    "FILE": "--file --config --token-file",
    "DIR": "--data-dir",
    "NAME": "--name",
    "ADDRESS": "--bind --advertise",
    "HOST[:PORT]": "--join",
    "URL": "--url",
    "TOKEN": "--token",
}


def width() -> int:
    import shutil

    return max(40, min(WIDTH_MAX, shutil.get_terminal_size().columns))


def group_page(usage: str, text: str, panels: Mapping[str, Mapping[str, str]]) -> str:
    """Return a page with the usage, a description and titled lists."""
    parts = [f"Usage: {usage}", paragraphs(text)]
    parts += [columns(title, rows.items()) for title, rows in panels.items()]
    return "\n\n".join(parts)


def paragraphs(text: str) -> str:
    import textwrap

    return "\n\n".join(
        textwrap.fill(" ".join(block.split()), width(), break_on_hyphens=False) for block in text.split("\n\n")
    )


def columns(title: str, rows: Iterable[tuple[str, str]]) -> str:
    """Format labels and descriptions in two columns. A long label gets its own line."""
    import textwrap

    listed = list(rows)
    label_width = min(_LABEL_WIDTH_MAX, max(len(label) for label, _ in listed))
    lines = [f"{title}:"]
    for label, text in listed:
        wrapped = textwrap.wrap(" ".join(text.split()), width() - label_width - 4, break_on_hyphens=False) or [""]
        if len(label) > label_width:
            lines.append(f"  {label}")
            label = ""
        lines.append(f"  {label:{label_width}}  {wrapped[0]}".rstrip())
        lines += [" " * (label_width + 4) + line for line in wrapped[1:]]
    return "\n".join(lines)


# The optional or repeated arguments of each command, which cyclopts shows only as ARGS.
_REST = {
    "submit": "[--] CMD ARG…",
    "sbatch": "[SCRIPT ARG…]",
    "serve": "[-- ARGUMENTS…]",
    "chat": "[MESSAGE…]",
    "apply": "[PATH]",
    "job update": "[-- CMD ARG…]",
    "job exec": "-- CMD ARG…",
    "job ssh-config": "[JOB]",
    "job wait": "JOB…",
    "job cancel": "JOB…",
    "job prune": "[JOB…]",
    "route set": "TARGET…",
    "token revoke": "[TOKEN_ID]",
    "login": "[URL]",
    "completion": "[SHELL]",
}


class Pages:
    """A cyclopts HelpFormatter that prints plain columns."""

    def __call__(self, console: Any, options: Any, panel: HelpPanel) -> None:
        if panel.entries:
            rows = [(_label(entry), _description(entry)) for entry in panel.entries]
            print(columns(_plain(panel.title), rows) + "\n")

    def render_usage(self, console: Any, options: Any, usage: Any) -> None:
        text = _plain(usage).strip()
        rest = next((each for command, each in _REST.items() if f" {command} " in text), "[ARGS]")
        text = text.removeprefix("Usage:").strip().replace("[ARGS...]", rest)
        print(f"Usage: {text.replace('[ARGS]', rest)}\n")

    def render_description(self, console: Any, options: Any, description: Any) -> None:
        text = _plain(description)
        if text:
            print(paragraphs(text) + "\n")


def _label(entry: Any) -> str:
    shown: Sequence[str] = entry.display_labels_with_metavar
    # A repeatable option is shown with one value.
    label = ", ".join(shown).replace("...", "")
    metavar = (entry.metavar or "").replace("...", "")
    value = next((value for value, names in _VALUES.items() if set(names.split()) & set(entry.positive_names)), None)
    if metavar not in ("STR", "INT") or not label.endswith(metavar):
        return label
    return label.removesuffix(metavar) + (value or "TEXT")


def _description(entry: Any) -> str:
    text = _plain(entry.description)
    return f"{text} ({', '.join(entry.choices)})" if entry.choices else text


def _plain(renderable: Any) -> str:
    if renderable is None:
        return ""
    if isinstance(renderable, str):
        return renderable
    for name in ("plain", "primary_renderable"):
        inner = getattr(renderable, name, None)
        if inner is not None:
            return inner if isinstance(inner, str) else _plain(inner)
    return str(renderable)
