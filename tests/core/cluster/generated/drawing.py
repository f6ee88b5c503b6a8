"""Draw log commands for a state. A recorded command is aimed at the state's jobs and nodes, and then varied.

No command has code of its own here, so a new one is drawn as soon as a scenario or a recorded log has it.
"""

import types
import typing
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

from msgspec import NODEFAULT, Struct
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.nodes.feature_levels import members_of, rejection
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.scheduling.gpu_time import GpuTime
from gpulayer.model.wire_names import wire_fields
from gpulayer.wire.codec import DecodeError, EncodeError, decode, encode
from tests.core.cluster.states import plans

# A history of refusals proves little, so these get a fixed part of the draws.
_PROGRESS = (cmd.ReplicaAccepted, cmd.ReplicaPrepared, cmd.ReplicaEnded, cmd.ReplicaEnded, cmd.ReplicaReleased)
_SECONDS = (-100.0, 0.0, 1.0, 30.0, 600.0, 86400.0)
_NAMED_IN = ("people", "removed_people", "teams", "routes", "schedules", "destinations", "sets")


class Corpus:
    """The known commands by their type, and the known values of each field of each struct."""

    def __init__(self, commands):
        self.commands = defaultdict(list)
        self._values = defaultdict(dict)
        for command in commands:
            self.commands[type(command)].append(command)
            self._learn(command)
        self.kinds = sorted(self.commands, key=lambda kind: kind.__name__)

    def _learn(self, value):
        if isinstance(value, Struct):
            for field in wire_fields(type(value)):
                if (content := getattr(value, field.attribute)) != field.default:
                    self._values[type(value), field.attribute][repr(content)] = content
                    self._learn(content)
        elif isinstance(value, tuple):
            for item in value:
                self._learn(item)

    def values(self, kind, name):
        return list(self._values[kind, name].values())

    def fields(self, kind):
        """Return a struct's fields. Of the many options of a job, most mean nothing to the log."""
        fields = wire_fields(kind)
        used = [field for field in fields if self._values.get((kind, field.attribute))]
        return used if len(fields) > 20 and used else fields


class Drawer:
    """`related` are the commands that have led to the first state, and so suit it best."""

    def __init__(self, random, corpus, related, level_max):
        self._random, self._corpus, self._related, self._level_max = random, corpus, related, level_max

    def command(self, state):
        """Return a command that a node can decode, and that the state's feature level admits."""
        while True:
            with suppress(GpulayerError, ValueError, DecodeError, EncodeError):
                entry = cmd.LogEntry(index=1, term=1, at_utc=0.0, command=self._draw(state))
                command = decode(cmd.LogEntry, encode(entry)).command
                level = getattr(command, "level", None) or getattr(command, "feature_level", 0)
                is_admitted = level <= self._level_max and rejection(command, state.feature_level) is None
                if is_admitted and _could_be_proposed(command, state):
                    return command

    def _draw(self, state):
        random = self._random
        self._now_utc = state.time_utc
        self._targets = self._targets_in(state)
        match random.choice("ppeeerrrrrkkkkkk"):
            case "p":
                command = plans(state)
                return self._varied(command) if random.random() < 0.3 else command
            case "e":
                template = random.choice(self._corpus.commands[random.choice(_PROGRESS)])
            case "r" if self._related:
                template = random.choice(self._related)
            case _:
                template = random.choice(self._corpus.commands[random.choice(self._corpus.kinds)])
        command = self._aimed(template) if random.random() < 0.9 else template
        if isinstance(command, cmd.SubmitJob) and random.random() < 0.9:
            is_derived = random.random() < 0.7
            command = replace(command, job=f"j-{state.index}", spec=template.spec, name_is_derived=is_derived)
        while random.random() < 0.45:
            command = self._varied(command)
        return command

    def _targets_in(self, state):
        """Choose one node, job, instance and token, and return what fields of each name should hold."""
        choice = self._random.choice
        names = [name for field in _NAMED_IN for name in sorted(getattr(state, field))]
        owners = sorted({job.owner for job in state.jobs.values()})
        targets = {"name": choice([*names, *owners, "nobody"]), "nodes": members_of(state), "based_on": state.index}
        targets["key"] = targets["name"]
        if state.tokens:
            targets["token"] = choice(sorted(state.tokens))
        node = choice(sorted(state.nodes)) if state.nodes else None
        if state.jobs:
            jobs = [state.jobs[id] for id in sorted(state.jobs)]
            job = choice(jobs + 3 * [each for each in jobs if each.is_live])
            targets |= {"job": job.id, "model": job.id, "jobs": (job.id,), "revision": job.revision, "spec": job.spec}
            targets["owner"] = job.owner
            if instances := [each for replica in job.replicas for each in (*replica.instances, *replica.lost)]:
                instance = choice(instances)
                node = instance.node if self._random.random() < 0.7 else node
                index = instance.replica.index
                targets |= {"replica": index, "replicas": (index,), "attempt": instance.attempt, AttemptId: instance.id}
                targets[ReplicaId] = instance.replica
        if node in state.nodes:
            is_lost = state.nodes[node].lost_at_utc is not None
            lost = (each for job in state.jobs.values() for replica in job.replicas for each in replica.lost)
            targets |= {"node": node, "generation": state.nodes[node].generation + choice([0, int(not is_lost)])}
            targets["attempts"] = tuple(sorted(each.id for each in state.assignments(node)))
            targets["found"] = tuple(sorted(each.id for each in lost if each.node == node))
        return targets

    def _aimed(self, value):
        """Return a value with the targets in place of what it names."""
        if type(value) in self._targets:
            return self._targets[type(value)]
        if type(value) is tuple:
            return tuple(map(self._aimed, value))
        if not isinstance(value, Struct) or hasattr(value, "argv"):
            return value
        changes = {}
        for field in wire_fields(type(value)):
            old = getattr(value, field.attribute)
            target = self._targets.get(field.attribute)
            if _are_alike(old, target) and old != field.default and self._random.random() < 0.93:
                changes[field.attribute] = target
            elif field.attribute.endswith("_utc") and old and self._random.random() < 0.7:
                changes[field.attribute] = self._now_utc + self._random.choice(_SECONDS)
            else:
                changes[field.attribute] = self._aimed(old)
        return replace(value, **changes)

    def _varied(self, value):
        """Return a struct with one value changed, which may lie deep inside."""
        random = self._random
        if not (fields := self._corpus.fields(type(value))):
            return value
        # A specification has more to vary than all other fields together.
        field = random.choice([*fields, *(3 * [each for each in fields if each.attribute == "spec"])])
        old = getattr(value, field.attribute)
        known = self._corpus.values(type(value), field.attribute)
        if isinstance(old, Struct) and random.random() < 0.8:
            new = self._varied(old)
        elif type(old) is tuple and old and random.random() < 0.7:
            new = self._varied_items(old)
        elif known and random.random() < 0.5:
            new = self._aimed(random.choice(known))
        else:
            new = self._any(field, old)
        return replace(value, **{field.attribute: new})

    def _varied_items(self, items):
        position = self._random.randrange(len(items))
        item = items[position]
        instead = [(), (item, item)]
        if isinstance(item, Struct):
            instead += 3 * [(self._varied(item),)]
        elif type(item) is int:
            instead += [(item + 1,), (item, item + 1)]
        return (*items[:position], *self._random.choice(instead), *items[position + 1 :])

    def _any(self, field, old):
        options = [] if field.default is NODEFAULT else [field.default]
        is_union = typing.get_origin(field.hint) in (typing.Union, types.UnionType)
        for hint in typing.get_args(field.hint) if is_union else [field.hint]:
            if typing.get_origin(hint) is typing.Literal:
                options += typing.get_args(hint)
            elif hint is float and field.attribute.endswith("_utc"):
                options += (self._now_utc + seconds for seconds in _SECONDS)
            elif hint in (int, float):
                options += (hint(each) for each in (0, 1, (old or 0) - 1, (old or 0) + 1, (old or 1) * 2))
            else:
                options += {bool: [not old], str: ["", "other"], types.NoneType: [None]}.get(hint, [])
        if _are_alike(old, self._targets.get(field.attribute)):
            options.append(self._targets[field.attribute])
        return self._random.choice(options or [old])


def _could_be_proposed(command, state):
    """The log relies on the API and the leader for these rules."""
    match command:
        case cmd.ChangeServices():
            return all(_could_be_proposed(each, state) for each in command.commands)
        case cmd.CreateCluster():
            return command.feature_level >= state.feature_level  # some recorded states have a level but no cluster
        case cmd.UpdateJob() if command.back_to and command.job in state.jobs:
            if command.spec.kind != state.jobs[command.job].spec.kind:
                return False  # a rollback takes one of the job's revisions
        case cmd.SetSignIn() if command.settings:
            return command.settings.key_seconds > 0
        case cmd.CreateAgent():
            is_new = all(job.agent != command.token for job in state.jobs.values())
            return is_new and command.agent.gpu_time == GpuTime()
        case cmd.KeepModels():
            waiting = [state.jobs[user.job] for user in command.users if user.waits and user.job in state.jobs]
            return not any(replica.instances for job in waiting for replica in job.replicas)
        case cmd.SettleWeights() if command.spec is not None and command.spec.requirements.has_job_paths:
            return False
        case cmd.ReplaceEngine() | cmd.GiveJob() | cmd.SettleWeights() if command.spec and command.job in state.jobs:
            old, new = state.jobs[command.job].spec, command.spec
            return (new.name, new.kind, new.nodes, new.after) == (old.name, old.kind, old.nodes, old.after)
    spec = getattr(command, "spec", None)
    return spec is None or spec.nodes is None or spec.kind == "service" or spec.replicas == spec.nodes


def _are_alike(old, target):
    """`attempts` and `found` have other items in other commands."""
    if type(old) is not type(target) or isinstance(old, Mapping | types.NoneType):
        return False
    return type(old) is not tuple or not (old and target) or type(old[0]) is type(target[0])
