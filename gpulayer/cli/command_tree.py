"""The table of commands, and suggestions for a command that does not exist. Importing it imports no command."""

from __future__ import annotations

from collections.abc import Sequence

# name -> (module:function, one line). In the order in which people meet them.
COMMANDS = {
    "up": ("gpulayer.cli.commands.up:up", "Run the daemon, in the foreground."),
    "systemd": ("gpulayer.cli.commands.systemd:systemd", "Install the systemd unit of the daemon, or print it."),
    "demo": (
        "gpulayer.cli.commands.demo:demo",
        "A service, two replicas, one killed and restarted; cleans up after itself.",
    ),
    "status": ("gpulayer.cli.commands.status:status", "The cluster on one screen."),
    "submit": (
        "gpulayer.cli.commands.submit:submit",
        "Hand in a command: a batch, or with --service one that is kept running.",
    ),
    "events": (
        "gpulayer.cli.commands.status:events",
        "The event feed: every change once, with an offset to go on from.",
    ),
    "audit": (
        "gpulayer.cli.commands.audit:audit",
        "Compare what runs with what should; exit code 1 on any difference.",
    ),
    "login": ("gpulayer.cli.commands.login:login", "Talk to a cluster from elsewhere: keep its CA and a token."),
    "logout": ("gpulayer.cli.commands.login:logout", "Forget a cluster's CA and token."),
    "leave": ("gpulayer.cli.commands.leave:leave", "Let the daemon leave and end; refused while replicas run."),
    "completion": (
        "gpulayer.cli.commands.completion:completion",
        "Print, or install, the completion for bash, zsh or fish.",
    ),
}
GROUPS = {
    "job": (
        "One job, or the list of them.",
        {
            "list": ("gpulayer.cli.commands.jobs:job_list", "Jobs, newest first."),
            "status": ("gpulayer.cli.commands.jobs:job_status", "State, endpoints and reasons, one line per replica."),
            "logs": ("gpulayer.cli.commands.jobs:job_logs", "What its replicas wrote, and a line for each restart."),
            "endpoints": ("gpulayer.cli.commands.jobs:job_endpoints", "host:port of each replica that is ready."),
            "events": ("gpulayer.cli.commands.jobs:job_events", "What happened to it."),
            "explain": ("gpulayer.cli.commands.jobs:job_explain", "Why it is where and how it is, node by node."),
            "wait": (
                "gpulayer.cli.commands.jobs:job_wait",
                "Return when it has ended, or all of several; exit code 0 if each succeeded.",
            ),
            "restart": (
                "gpulayer.cli.commands.jobs:job_restart",
                "Replace its processes by new ones, or that of one replica.",
            ),
            "scale": ("gpulayer.cli.commands.jobs:job_scale", "Give a service more replicas, or fewer."),
            "update": (
                "gpulayer.cli.commands.updates:job_update",
                "Change a service while it runs, replica by replica.",
            ),
            "rollback": (
                "gpulayer.cli.commands.updates:job_rollback",
                "Update a service to what it was before.",
            ),
            "history": (
                "gpulayer.cli.commands.updates:job_history",
                "Its revisions: what was changed when, and which failed.",
            ),
            "stop": (
                "gpulayer.cli.commands.jobs:job_stop",
                "Stop one replica: another one starts, or with --shrink none.",
            ),
            "cancel": ("gpulayer.cli.commands.jobs:job_cancel", "Stop every replica of it, or of several."),
        },
    ),
    "node": (
        "The hosts that the cluster consists of.",
        {
            "list": (
                "gpulayer.cli.commands.nodes:node_list",
                "Nodes: alive or since when not, what is free, what is wrong.",
            ),
            "status": (
                "gpulayer.cli.commands.nodes:node_status",
                "All that is known of one node, and what runs there.",
            ),
            "cordon": (
                "gpulayer.cli.commands.node_maintenance:node_cordon",
                "Place nothing new on it; what is there stays.",
            ),
            "uncordon": ("gpulayer.cli.commands.node_maintenance:node_uncordon", "Place on it again; ends a drain."),
            "block": (
                "gpulayer.cli.commands.node_maintenance:node_block",
                "Place nothing new on it, or on a GPU of it, for a time.",
            ),
            "unblock": (
                "gpulayer.cli.commands.node_maintenance:node_unblock",
                "Place on it again before that time is over.",
            ),
            "drain": (
                "gpulayer.cli.commands.node_maintenance:node_drain",
                "Move its services elsewhere, one ready before one stops.",
            ),
            "remove": ("gpulayer.cli.commands.node_maintenance:node_remove", "Forget a node that is gone for good."),
        },
    ),
    "resources": (
        "What there is of GPUs, CPUs, memory and disk.",
        {
            "detect": ("gpulayer.cli.commands.resources:resources_detect", "What this machine has; asks no daemon."),
            "list": (
                "gpulayer.cli.commands.resources:resources_list",
                "Stock over the cluster: idle and all, by model.",
            ),
        },
    ),
    "cluster": (
        "Who leads and votes, the keys that the cluster has; what to do when it is lost.",
        {
            "status": (
                "gpulayer.cli.commands.cluster:cluster_status",
                "Leader, voters, term and index of the log, keys.",
            ),
            "recover": (
                "gpulayer.cli.commands.recovery:cluster_recover",
                "Go on with this node's copy of the log, when most voters are gone for good.",
            ),
            "backup": ("gpulayer.cli.commands.recovery:cluster_backup", "Write all that is agreed into a file."),
            "restore": ("gpulayer.cli.commands.recovery:cluster_restore", "Begin a cluster from such a file."),
            "rotate-keys": (
                "gpulayer.cli.commands.cluster:cluster_rotate_keys",
                "Replace the key that gossip is sealed with.",
            ),
        },
    ),
    "token": (
        "Tokens: for clients that do not use the daemon's socket, and for hosts that join.",
        {
            "create": (
                "gpulayer.cli.commands.tokens:token_create",
                "Make a token and print it; it is never shown again.",
            ),
            "list": ("gpulayer.cli.commands.tokens:token_list", "Tokens by id, role and label; never the secrets."),
            "revoke": ("gpulayer.cli.commands.tokens:token_revoke", "Refuse a token from now on."),
        },
    ),
}
# What people are used to from other programs.
_ELSEWHERE = {"stop": "cancel", "kill": "cancel", "delete": "cancel", "rm": "cancel", "ls": "list", "ps": "list"}
_NOT_A_COMMAND = {
    "run": "write gpulayer submit -- CMD ARG…",
    "exec": "a replica is an ordinary process: gpulayer job status JOB has its node and its pid; log in there",
    "apply": "gpulayer job update JOB changes a service while it runs, also with --file job.toml; "
    "gpulayer submit --file job.toml hands in a new one",
}
_NOT_A_COMMAND |= {"attach": _NOT_A_COMMAND["exec"], "ssh": _NOT_A_COMMAND["exec"]}
_NOT_A_COMMAND |= dict.fromkeys(("edit", "rollout", "deploy", "upgrade"), _NOT_A_COMMAND["apply"])


def command_names(words: Sequence[str]) -> list[str]:
    """What could be written where the command is: after `gpulayer`, or after the group that `words` begins with."""
    group = next((word for word in words if word in GROUPS), None) if len(words) > 1 else None
    return list(GROUPS[group][1]) if group is not None else [*COMMANDS, *GROUPS]


def command_meant(words: Sequence[str]) -> str:
    """`job logs` for `gpulayer logs web`, `job cancel` for `gpulayer job stop web`, `node list` for `gpulayer nodes`;
    empty where nothing is near."""
    group, word = words[:2] if len(words) > 1 and words[0] in GROUPS else ("", words[0] if words else "")
    if not group and word.endswith("s") and "list" in GROUPS.get(word[:-1], ("", {}))[1]:
        return f"{word[:-1]} list"
    for name, (_, commands) in GROUPS.items():
        for meant in (word, _ELSEWHERE.get(word)):
            if meant in commands and group in ("", name):
                return f"{name} {meant}"
    return ""


def instead_of_command(words: Sequence[str]) -> str:
    """What to do where other programs have a command that is none here; empty where `words` are nothing such."""
    word = words[1] if len(words) > 1 and words[0] == "job" else words[0] if words else ""
    return _NOT_A_COMMAND.get(word, "")
