"""Create an attempt's sandbox and its attempt.json, from which the shim and any later daemon read their settings."""

import os
from collections.abc import Container, Sequence
from typing import Any

from msgspec.structs import replace

from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.files import save_time
from gpulayer.model.jobs.replicas.replica import LOOPBACK
from gpulayer.model.nodes.accounts import reuse_key
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.memory_limit import policy_limit_mib
from gpulayer.runtime.process.sandbox.given_sandboxes import give_to_account
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.result_file import make_result_directory
from gpulayer.runtime.process.sandbox.sandbox_account import is_of_root
from gpulayer.runtime.process.start.confinement import confinement
from gpulayer.runtime.process.start.container import write_group_file
from gpulayer.runtime.process.start.directory import holder_for
from gpulayer.runtime.process.start.origin import checkpoint_in_place
from gpulayer.runtime.process.start.work_path import choose_work_path
from gpulayer.shim.limits import Group
from gpulayer.shim.saves import SaveRules


def make_sandbox(context: AttemptContext, order: Order, live: Container[AttemptId]) -> None:
    spec = order.spec
    policy_mib = policy_limit_mib(context, order)
    needs = spec.requirements if policy_mib is None else replace(spec.requirements, memory_limit_mib=policy_mib)
    limits = context.host.limit_groups.of(str(context.id), needs)
    _choose_cgroup(context, limits)
    context.content = _settings(context, order, limits, live)
    if policy_mib is not None:
        context.content["policy_limit_mib"] = policy_mib
    key = reuse_key(spec.reuse, spec.requirements.user)
    bytes_max = order.assignment.sandbox_mib_max * 2**20
    if (holder := holder_for(context, order)) is not None:
        # Programs store the paths that they are given, such as $HOME, and this sandbox may go before the directory.
        context.content["work_path"] = os.path.realpath(context.host.sandboxes.work(holder))
        _hand_over(context, holder)
    context.host.sandboxes.make(context.id, context.content, reuse=key, live=live, bytes_max=bytes_max, holder=holder)
    if spec.kind == "batch":
        make_result_directory(context.directory, context.runs_as.account, has_image=spec.image is not None)
    if context.runs_as.account is not None and spec.image is not None:
        write_group_file(context.directory, context.runs_as.account)


def _hand_over(context: AttemptContext, holder: AttemptId) -> None:
    """A service must be able to write its files, also if it ran as root, or is resumed under another account."""
    if (account := context.runs_as.account) is None:
        return
    path = holder_of(context.host.sandboxes.path(holder))
    user = context.content["user"]
    is_resumed = holder.replica.job != context.id.replica.job
    if is_resumed or (user is None and is_of_root(path)):
        give_to_account([path], user, account)


def _choose_cgroup(context: AttemptContext, limits: Sequence[Group]) -> None:
    """A process can be in only one v2 cgroup, so one with limits also serves to track the run."""
    context.cgroup = next((group.path for group in limits if group.enable), None)
    if context.cgroup is None and context.host.cgroup_base is not None:
        try:
            context.cgroup = context.host.cgroup_base.make(str(context.id))
        except OSError as error:
            context.log.warning("cgroup.not_made", error=str(error))


def _settings(
    context: AttemptContext, order: Order, limits: Sequence[Group], live: Container[AttemptId]
) -> dict[str, Any]:
    """Return the content of attempt.json. A key for an option is there only if the job uses that option."""
    spec = order.spec
    return {
        "job_id": context.id.replica.job,
        "job_name": order.job_name,
        "owner": order.owner,
        "replica": context.id.replica.index,
        "attempt": context.id.attempt,
        "revision": order.assignment.revision,
        "node_id": context.node.id,
        "log": context.node.log,
        "timeout_seconds": spec.timeout_seconds,
        "stop_signal": spec.stop_signal,
        "stop_grace_seconds": spec.stop_grace_seconds,
        **({"stop_target": "top"} if spec.stops_top_first else {}),
        **({"save": _save_rules(order, str(context.directory))._asdict()} if order.save_seconds_max else {}),
        "stop_after_seconds": spec.stop_after_seconds,
        "cgroup": context.cgroup,
        **({"limits": limits} if limits else {}),
        "ports": spec.ports,
        **({"batch_ports": True} if spec.has_batch_ports else {}),
        **({"host": LOOPBACK} if order.assignment.is_on_loopback else {}),
        **({"may_use_loopback": True} if order.assignment.may_use_loopback else {}),
        **({"must_be_closed": True} if order.assignment.must_be_closed else {}),
        **({"slurm": True} if spec.slurm else {}),
        **({} if spec.image is None else {"image": spec.image}),
        "nofile": list(context.node.nofile) if context.node.nofile is not None else None,
        # Lets the next daemon relock the devices if both this daemon and the shim die.
        "devices": [{"uuid": share.uuid, "milli": share.milli} for share in context.shares],
        **({"weights": context.weight_directories(order)} if spec.requirements.weights else {}),
        **context.runs_as.recorded,
        **confinement(context, order),
        **choose_work_path(context, order, live),
    }


def _save_rules(order: Order, sandbox: str) -> SaveRules:
    spec = order.spec
    is_gang = (spec.nodes or 1) > 1
    return SaveRules(
        directory=checkpoint_in_place(order) or f"{sandbox}/work/{spec.checkpoint}",
        seconds_max=order.save_seconds_max,
        overtime_seconds=spec.stop_seconds + save_time.extra_seconds(spec, order.assignment.planned_save_seconds),
        pause_seconds=save_time.GANG_PAUSE_SECONDS if is_gang else save_time.PAUSE_SECONDS,
        follows_first_rank=is_gang and order.assignment.replica.index > 0,
    )
