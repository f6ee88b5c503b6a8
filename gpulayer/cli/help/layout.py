"""Lay out help pages as plain text that fits the terminal."""

import shutil
import textwrap
from collections.abc import Iterable

WIDTH_MAX = 100
_WIDTH_MIN = 40
_LABEL_WIDTH_MAX = 28


def width() -> int:
    return max(_WIDTH_MIN, min(WIDTH_MAX, shutil.get_terminal_size().columns))


def page(*blocks: str) -> str:
    """Join the blocks that are not empty."""
    return "\n\n".join(block for block in blocks if block)


def paragraphs(text: str) -> str:
    return "\n\n".join(
        textwrap.fill(" ".join(block.split()), width(), break_on_hyphens=False) for block in text.split("\n\n")
    )


def columns(title: str, rows: Iterable[tuple[str, str]]) -> str:
    """Format labels and descriptions in two columns. A long label gets its own line."""
    listed = list(rows)
    if not listed:
        return ""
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
