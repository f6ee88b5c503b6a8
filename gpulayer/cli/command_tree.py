"""The table of commands, and suggestions for a command that does not exist. Importing it imports no command."""

from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

# Command -> (function, summary). The function is in gpulayer.cli.commands, unless its place begins with `optional.`.
# help/command_lists.py arranges them.
COMMANDS = {
    "up": ("up:up", "Run the daemon on this host."),
    "systemd": ("systemd:systemd", "Install and start the daemon as a systemd unit."),
    "doctor": ("optional.doctor.command:doctor", "Check this host or test the GPUs, and show what to fix."),
    "demo": ("optional.demo.command:demo", "Run a three-node demo cluster on this host."),
    "status": ("status:status", "Show the cluster on one screen."),
    "ui": ("ui:ui", "Open the cluster's web page in a browser."),
    "top": ("optional.top.command:top", "Show nodes, GPUs, jobs and request rates, live."),
    "serve": ("serve:serve", "Serve a model from a hub or a directory."),
    "chat": ("chat:chat", "Talk to a served model."),
    "notebook": ("optional.notebooks.command:notebook", "Start or resume your private JupyterLab."),
    "run": ("run:run", "Run a command as your shell would, once a GPU is free."),
    "submit": ("submit:submit", "Submit a batch job, or with --service a service."),
    "sbatch": ("optional.slurm.cli.command:sbatch", "Submit a Slurm script."),
    "apply": ("optional.apply.cli.command:apply", "Make the cluster match TOML files."),
    "export": ("optional.apply.cli.command:export", "Print the cluster as a file for apply."),
    "events": ("status:events", "Show the cluster's events."),
    "usage": ("usage:usage", "Report GPU-hours, or the models' tokens."),
    "audit": ("audit:audit", "Compare the processes on every host with its assignments."),
    "login": ("login:login", "Sign in to a remote cluster, or save a token for it."),
    "logout": ("login:logout", "Remove a saved login."),
    "whoami": ("tokens:whoami", "Show your name and role in the cluster."),
    "leave": ("leave:leave", "Take this node out of the cluster."),
    "completion": ("completion:completion", "Print or install the completion for bash, zsh or fish."),
}
# Runs `gpulayer --slurm-command NAME`.
SLURM_COMMAND = "optional.slurm.cli.slurm_commands:run"
GROUPS = {
    "job": (
        "List, inspect, enter, update and cancel jobs.",
        {
            "list": ("jobs:job_list", "List jobs, or rank them by their results."),
            "status": ("jobs:job_status", "Show a job's state, endpoints and reasons."),
            "logs": ("job_logs:job_logs", "Show a job's output."),
            "endpoints": ("jobs:job_endpoints", "Print host:port of each ready replica."),
            "url": ("jobs:job_url", "Print the gateway URL of an exposed service."),
            "events": ("jobs:job_events", "Show a job's events."),
            "explain": ("jobs:job_explain", "Explain a job's placement, node by node."),
            "exec": ("job_exec:job_exec", "Run a command in a replica."),
            "shell": ("job_exec:job_shell", "Open a shell in a replica."),
            "attach": ("job_attach:job_attach", "Return to a command from run, or to an interactive job."),
            "ssh-config": ("job_ssh:job_ssh_config", "Let ssh, rsync and VS Code reach a replica."),
            "ssh-proxy": ("job_ssh:job_ssh_proxy", "Carry one ssh connection; ssh-config uses it."),
            "cp": ("job_copy:job_cp", "Copy files from or to a replica."),
            "files": ("job_files:job_files", "List a service's current and earlier directories."),
            "port-forward": ("job_forward:job_port_forward", "Make a replica's port reachable on this machine."),
            "hold": ("job_hold:job_hold", "Hold a queued job, or stop a replica for debugging."),
            "release": ("job_hold:job_release", "Release a held job or replica."),
            "wait": ("job_wait:job_wait", "Wait for one or more jobs to end."),
            "restart": ("job_control:job_restart", "Restart a service or one replica."),
            "move": ("job_move:job_move", "Move a stateful replica and its files to another node."),
            "scale": ("job_control:job_scale", "Change a service's number of replicas."),
            "update": ("updates:job_update", "Update a running service, or a batch job's limits."),
            "give": ("updates:job_give", "Give a model, results or a notebook to another owner."),
            "promote": ("updates:job_promote", "Continue an update that is paused with a canary."),
            "rollback": ("updates:job_rollback", "Roll a service back to an earlier revision."),
            "history": ("updates:job_history", "List a job's revisions."),
            "stop": ("job_control:job_stop", "Stop one replica of a service, or one task of an array."),
            "cancel": ("job_control:job_cancel", "Stop one or more jobs permanently."),
            "rerun": ("ended_jobs:job_rerun", "Run an ended job, or some of its tasks, again."),
            "diff": ("job_diff:job_diff", "Print the code of a job's snapshot as a patch."),
            "keep": ("job_keep:job_keep", "Keep a job's results until you release them."),
            "prune": ("ended_jobs:job_prune", "Remove ended jobs."),
            "skill": ("job_skill:job_skill", "Print the instructions for a coding agent."),
        },
    ),
    "model": (
        "Manage the weights that nodes store.",
        {
            "list": ("models:model_list", "List the weights, with their nodes and jobs."),
            "accept": ("models:model_accept", "Keep a model's old weights after a failed training."),
            "pull": ("models:model_pull", "Fetch weights to nodes ahead of time."),
            "remove": ("models:model_remove", "Delete weights from every node."),
        },
    ),
    "route": (
        "Point model names to services.",
        {
            "list": ("routes:route_list", "List the routes, and compare their services."),
            "set": ("routes:route_set", "Make an alias, a canary or a fallback."),
            "remove": ("routes:route_remove", "Remove a route."),
        },
    ),
    "node": (
        "Inspect and maintain nodes.",
        {
            "list": ("nodes:node_list", "List the nodes with their state and free capacity."),
            "status": ("nodes:node_status", "Show one node and its replicas."),
            "cordon": ("node_maintenance:node_cordon", "Stop placing new replicas on a node."),
            "uncordon": ("node_maintenance:node_uncordon", "Allow placement on a node again, and end its drain."),
            "block": ("node_maintenance:node_block", "Exclude a node or a GPU from placement for a time."),
            "unblock": ("node_maintenance:node_unblock", "End a block early."),
            "drain": ("node_maintenance:node_drain", "Move all replicas off a node."),
            "start-services": (
                "node_maintenance:node_start_services",
                "Restart this host's services without a leader.",
            ),
            "remove": ("node_maintenance:node_remove", "Remove a node that is permanently gone."),
        },
    ),
    "resources": (
        "Show GPUs, CPUs, memory and disk.",
        {
            "detect": ("resources:resources_detect", "Detect this machine's resources, without a daemon."),
            "list": ("resources:resources_list", "Show the cluster's idle and total capacity."),
        },
    ),
    "cluster": (
        "Inspect consensus, manage sign-in, rotate keys, and recover from disasters.",
        {
            "status": ("cluster:cluster_status", "Show the leader, the voters, the log and the keys."),
            "recover": ("recovery:cluster_recover", "Continue from this node's log after quorum is lost."),
            "backup": ("recovery:cluster_backup", "Back up the cluster state to a file."),
            "restore": ("recovery:cluster_restore", "Restore a cluster from a backup."),
            "rotate-ca": ("cluster:cluster_rotate_ca", "Replace the certificate authority."),
            "rotate-keys": ("cluster:cluster_rotate_keys", "Replace the gossip encryption key."),
            "sign-in": ("sign_in:cluster_sign_in", "Show or change single sign-on."),
            "people": ("people:cluster_people", "List everyone who has access or jobs."),
            "extend-person": ("people:cluster_extend_person", "Extend a person's login, keys and end date."),
            "end-date": ("people:cluster_end_date", "Set the day on which a person's access ends."),
            "suspend-person": ("people:cluster_suspend_person", "Lock a person out until they are restored."),
            "remove-person": ("people:cluster_remove_person", "End a person's access, keys and schedules."),
            "restore-person": ("people:cluster_restore_person", "Let a suspended or removed person in again."),
            "link-person": ("people:cluster_link_person", "Give a person an existing owner's name."),
        },
    ),
    "team": (
        "Give groups of people their own hosts.",
        {
            "list": ("teams:team_list", "List the teams with their hosts, GPUs and members."),
            "set": ("teams:team_set", "Create a team, or replace its members or hosts."),
            "remove": ("teams:team_remove", "Remove a team, and make its hosts common."),
        },
    ),
    "quota": (
        "Limit the GPUs of each owner.",
        {
            "list": ("quotas:quota_list", "List the owners' quotas and the GPUs that they hold."),
            "set": ("quotas:quota_set", "Limit the GPUs that an owner's jobs hold together."),
            "remove": ("quotas:quota_remove", "Remove an owner's quota."),
        },
    ),
    "schedule": (
        "Manage the jobs that submit --cron repeats.",
        {
            "list": ("schedules:schedule_list", "List the schedules, with their next times."),
            "pause": ("schedules:schedule_pause", "Stop submitting a schedule's job."),
            "resume": ("schedules:schedule_resume", "Continue a paused schedule."),
            "run": ("schedules:schedule_run", "Submit a schedule's job now."),
            "remove": ("schedules:schedule_remove", "Remove a schedule."),
        },
    ),
    "notification": (
        "Send events to webhooks and Slack.",
        {
            "list": ("notifications:notification_list", "List the destinations, and their problems."),
            "set": ("notifications:notification_set", "Create or replace a destination."),
            "test": ("notifications:notification_test", "Send a test event."),
            "remove": ("notifications:notification_remove", "Remove a destination."),
        },
    ),
    "policy": (
        "Set the rules for all jobs.",
        {
            "show": ("policy:policy_show", "Show the cluster's policy."),
            "set": ("policy:policy_set", "Change the owners' limits, the fair share or the idle timeout."),
        },
    ),
    "secret": (
        "Store tokens and passwords for jobs.",
        {
            "set": ("secrets:secret_set", "Create or change a secret, from standard input or a file."),
            "list": ("secrets:secret_list", "List secrets, without their values."),
            "remove": ("secrets:secret_remove", "Remove a secret."),
        },
    ),
    "token": (
        "Manage API tokens, gateway keys and join tokens.",
        {
            "create": ("tokens:token_create", "Create a token and print it once."),
            "list": ("tokens:token_list", "List the tokens, without their secrets."),
            "update": ("tokens:token_update", "Change the limits of a gateway key."),
            "suspend": ("tokens:token_suspend", "Refuse a gateway key until it is restored."),
            "restore": ("tokens:token_restore", "Accept a suspended key again."),
            "revoke": ("tokens:token_revoke", "Revoke a token."),
        },
    ),
}

# Commands that users know from other tools.
_ELSEWHERE = {"stop": "cancel", "kill": "cancel", "delete": "cancel", "rm": "cancel", "ls": "list", "ps": "list"}
_GUESSES = {
    **dict.fromkeys(("queue", "squeue", "qstat", "runs", "tasks"), "job list"),
    **dict.fromkeys(("gpus", "gpu", "devices", "smi", "sinfo"), "resources list"),
    **dict.fromkeys(("log", "tail", "output"), "job logs"),
    **dict.fromkeys(("describe", "inspect", "info", "show", "get"), "job status"),
    **dict.fromkeys(("result", "results", "rank", "compare"), "job list --all --sort KEY"),
    **dict.fromkeys(("scancel", "abort"), "job cancel"),
    **dict.fromkeys(("launch", "start", "srun"), "run"),
    "submit": "submit",
    "retry": "job rerun",
    "budget": "whoami",
}
_STOP_GUESSES = ("down", "stop", "shutdown")
_STOPPING = (
    "stop a daemon with Ctrl-C, SIGTERM (kill PID) or systemctl stop gpulayer, which leaves its jobs running; "
    "stop a job with gpulayer job cancel JOB"
)
_NOT_A_COMMAND = {
    **dict.fromkeys(_STOP_GUESSES, _STOPPING),
    "run": "use gpulayer run CMD ARG…",
    "ssh": "use gpulayer job shell JOB, or set up ssh itself with gpulayer job ssh-config --install",
    **dict.fromkeys(
        ("edit", "rollout", "deploy", "upgrade"),
        "gpulayer job update JOB changes a service and gpulayer submit creates a job; both take --file job.toml",
    ),
}


def import_path(where: str) -> str:
    """Return `MODULE:FUNCTION` for the command that the table has at `where`."""
    package = "gpulayer" if where.startswith("optional.") else "gpulayer.cli.commands"
    return f"{package}.{where}"


def function_at(where: str) -> Callable[..., Any]:
    """Import the command that the table has at `where`."""
    module, _, name = import_path(where).partition(":")
    function: Callable[..., Any] = getattr(import_module(module), name)
    return function


def command_names(arguments: Sequence[str]) -> list[str]:
    """Return the commands of the group that `arguments` names, or else the top-level ones."""
    group = next((argument for argument in arguments if argument in GROUPS), None) if len(arguments) > 1 else None
    return list(GROUPS[group][1]) if group is not None else [*COMMANDS, *GROUPS]


def command_meant(arguments: Sequence[str]) -> str:
    """Guess the intended command, such as `job logs` for `logs` or `node list` for `nodes`; empty if there is none."""
    group, argument = (
        arguments[:2] if len(arguments) > 1 and arguments[0] in GROUPS else ("", arguments[0] if arguments else "")
    )
    if group in ("", "job") and argument in _GUESSES:
        return _GUESSES[argument]
    if not group and argument.endswith("s") and "list" in GROUPS.get(argument[:-1], ("", {}))[1]:
        return f"{argument[:-1]} list"
    for name, (_, commands) in GROUPS.items():
        for meant in (argument, _ELSEWHERE.get(argument)):
            if meant in commands and group in ("", name):
                return f"{name} {meant}"
    return ""


def instead_of_command(arguments: Sequence[str]) -> str:
    """Return the hint for a command that only other tools have; empty for any other command."""
    first, second = [*arguments, "", ""][:2]
    if first in ("node", "cluster") and second in _STOP_GUESSES:
        return _STOPPING
    return _NOT_A_COMMAND.get(second if first == "job" else first, "")
