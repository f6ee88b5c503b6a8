"""The pages that list commands: `gpulayer --help`, and that of a noun such as `gpulayer job --help`.

They come from the command table alone, so they import neither a command nor cyclopts.
"""

import sys

from gpulayer.cli.command_tree import COMMANDS, GROUPS
from gpulayer.cli.help.layout import columns, page, paragraphs

SUMMARY = "Run models, services and batch jobs on a cluster of GPU hosts."

COMMON = ("run", "serve", "chat", "submit", "up", "status", "job", "ui")
# The other commands get no summary, so that the page fits on 24 lines.
MORE = {
    "Run work": ("notebook", "sbatch", "schedule", "secret", "model", "route"),
    "Observe": ("top", "events", "usage", "resources", "notification"),
    "Control access": ("login", "logout", "whoami", "token", "team", "quota", "policy"),
    "Manage hosts": ("systemd", "doctor", "node", "leave", "audit", "cluster"),
    "Use files": ("apply", "export"),
    "Get started": ("demo", "completion"),
}
# The nouns that have too many verbs for one list.
VERB_SECTIONS = {
    "job": {
        "Inspect": ("list", "status", "logs", "explain", "events", "url", "endpoints", "wait"),
        "Change": ("cancel", "update", "scale", "restart", "move", "stop", "promote", "rollback", "history", "give"),
        "Enter a replica": ("exec", "shell", "attach", "cp", "files", "port-forward", "ssh-config", "hold", "release"),
        "After the end": ("rerun", "diff", "keep", "prune"),
        "Work with a coding agent": ("skill",),
    },
    "cluster": {
        "Inspect and recover": ("status", "backup", "restore", "recover"),
        "Manage people": ("people", "extend-person", "end-date", "suspend-person", "restore-person", "remove-person"),
        "Manage sign-in": ("sign-in", "link-person"),
        "Replace keys": ("rotate-ca", "rotate-keys"),
    },
}


def top_page() -> str:
    summaries = {name: summary for name, (_, summary) in COMMANDS.items()}
    summaries |= {noun: summary for noun, (summary, _) in GROUPS.items()}
    options = "--version or --licenses" if getattr(sys, "frozen", False) else "--version"  # see executable/entry.py
    return page(
        f"Usage: gpulayer COMMAND [OPTIONS], or gpulayer {options}",
        paragraphs(SUMMARY),
        columns("Common commands", ((name, summaries[name]) for name in COMMON)),
        columns("More commands", ((title, ", ".join(names)) for title, names in MORE.items())),
        paragraphs("gpulayer COMMAND -h shows examples, and --help shows every option."),
    )


def noun_page(noun: str) -> str:
    summary, verbs = GROUPS[noun]
    sections = VERB_SECTIONS.get(noun, {"Commands": tuple(verbs)})
    return page(
        f"Usage: gpulayer {noun} COMMAND [OPTIONS]",
        paragraphs(summary),
        *(columns(title, ((name, verbs[name][1]) for name in names)) for title, names in sections.items()),
        paragraphs(f"gpulayer {noun} COMMAND -h shows examples."),
    )
