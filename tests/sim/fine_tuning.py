"""A person trains, serves and evaluates in a random order, on the leader's real cores and apply().

The routes and the leader's import of files are modelled. What each evaluation may get is derived from the commands
alone, and what it has got from the instances that were ready while it ran.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.weights.renewed_updates import placeholders_to_submit
from gpulayer.core.cluster.weights.source_jobs import failed_sources
from gpulayer.core.weights.job_sources import obstacle_to_weights, records_failure, source_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.plan_record import VARIABLE, PlanRecord
from gpulayer.model.trees.job_paths import parse_job_path
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.states import CANCELLED, admit, batch, gpu, submit
from tests.sim.pool import World, model

DAY = 86400
JOBS_MAX = 100
OWNER = "ann"
UNUSABLE = Reason(code="dependency_failed", text="out has no model")


def tuned(weights, **options):
    return model("tuned", weights=(weights,), models=("tuned",), keep_warm=True, **options)


def placeholder(training):
    reference = f"job://{training}/out"
    record = PlanRecord(
        request="", model="tuned", engine="", task="chat", sources=(), scaling={}, waiting={"model": reference}
    )
    return tuned(reference, env=((VARIABLE, record.encoded()),))


def upload_of(training):
    return f"upload://{OWNER}/train-out@{int(training.removeprefix('j-')):064x}"


def training_of(spec):
    return f"j-{int(spec.requirements.weights[0].rpartition('@')[2], 16)}"


@dataclass
class Wish:
    at: float
    training: str | None
    """None if the owner has asked for whatever the model has, or has had."""


class Study(World):
    def __init__(self, seed):
        self.random = Random(seed)
        self.fates = {}
        """By training: good, fails, retries, unusable or breaks_engine."""
        self.reruns = defaultdict(list)
        """By training: the later jobs of its line."""
        self.wishes = []
        self.wish_of = {}
        """By evaluation: the position of the latest wish at its submit."""
        self.answered = defaultdict(set)
        """By evaluation: the trainings whose weights could have answered it."""
        self.counts = Counter()
        super().__init__(tick_seconds=60)
        held = tuple(key_of(upload_of(f"j-{number}")) for number in range(JOBS_MAX))
        for node, size in enumerate(self.random.choice([(1,), (2,), (1, 1), (4,)])):
            joining = admit(f"n{node}", *(gpu(f"g{node}-{each}") for each in range(size)))
            self.do(replace(joining, capabilities=replace(joining.capabilities, weights=held)))
        self.on_state = self._observe
        self._is_settling = False

    # --- the owner's commands ---

    def train(self, earlier=None):
        fate = self.random.choice(["good", "good", "good", "fails", "fails", "retries", "unusable", "breaks_engine"])
        spec = batch("train", gpus=1, retries=1 if fate == "retries" else 0)
        id = self._new_id(self.random.choice([5, 60, 600]))
        self.fates[id] = fate
        self.do(submit(spec, id, owner=OWNER, name_is_derived=True, rerun_of=earlier))
        return id

    def rerun(self):
        ended = [id for id in self.fates if not self.state.jobs[id].is_live]
        if not ended:
            return
        earlier = self.random.choice(ended[-3:])
        line = [id for id in self.fates if earlier in (id, *self.reruns[id]) or id in self.reruns[earlier]]
        line = {*line, *(later for id in line for later in self.reruns[id])}
        id = self.train(earlier)
        for each in line:
            self.reruns[each].append(id)
        for failed, spec in placeholders_to_submit(self.state, self.state.jobs[id]):
            self.do(submit(spec, self._new_id(20), owner=OWNER, rerun_of=failed.id))
        self.counts["renewed"] += bool(self.model and self.model.pending and id in self.model.pending.sources)

    def serve(self):
        if not self.fates:
            return
        training = list(self.fates)[-1]
        spec = placeholder(training)
        if failed_sources(self.state, spec) and not records_failure(self.state, spec, self.model):
            return
        if self.model is None:
            result = self.do(submit(spec, self._new_id(20), owner=OWNER))
        else:
            result = self.do(cmd.UpdateJob(job=self.model.id, spec=spec, revision=self.model.revision))
        self._wish(result, training)

    def evaluate(self):
        owner = self.random.choice([OWNER, OWNER, OWNER, "bob"])
        id = self._new_id(self.random.choice([1, 60, 900]))
        spec = batch("score", uses=("tuned",), may_use_unshared=True)
        self.wish_of[id] = len(self.wishes) - 1
        result = self.do(submit(spec, id, owner=owner, name_is_derived=True))
        self.counts["refused"] += isinstance(result, Rejected) and "old weights" in result.message

    def roll_back(self):
        if self.model is None or self.model.serving.is_placeholder:
            return
        number = self.random.choice([self.model.revision, *(past.number for past in self.model.past)])
        spec = self.model.spec_of(number)
        result = self.do(cmd.UpdateJob(job=self.model.id, spec=spec, revision=self.model.revision, back_to=number))
        self._wish(result, None)

    def accept(self):
        if self.model is not None and self.model.missing_update is not None:
            self._wish(self.do(cmd.AcceptWeights(job=self.model.id)), None)

    def patch(self):
        if self.model is not None:
            spec = replace(self.model.revisions.intended_spec, priority=self.random.randrange(49, 51))
            self.do(cmd.UpdateJob(job=self.model.id, spec=spec, revision=self.model.revision, is_patch=True))

    def cancel(self):
        for id in list(self.fates)[-1:]:
            self.do(cmd.StopJob(job=id, reason=CANCELLED))

    def play(self, steps):
        actions = [self.train, self.serve, self.evaluate] * 3 + [self.rerun, self.evaluate] * 2
        actions += [self.roll_back, self.accept, self.patch, self.cancel, self.change_leader]
        for _ in range(steps):
            self.random.choice(actions)()
            self.run(self.random.choice([0, 0, 0.02, 3, 30, 200, 900]))
        self.run(3600)

    @property
    def model(self):
        return next((job for job in self.state.live_jobs_named("tuned") if job.stopping is None), None)

    def _new_id(self, seconds):
        id = f"j-{len(self.seconds) + 1}"
        self.seconds[id] = seconds
        return id

    def _wish(self, result, training):
        if not isinstance(result, Rejected):
            self.wishes.append(Wish(self.now, training))

    # --- the nodes, and the leader's import ---

    def _started(self, instance, seconds):
        spec = self.state.jobs[instance.copy.replica.job].spec_of(instance.copy.revision)
        super()._started(instance, None if self.fates[training_of(spec)] == "breaks_engine" else seconds)
        self._observe()

    def _ended(self, instance, seconds):
        fate = self.fates.get(instance.copy.replica.job)
        fails = fate == "fails" or (fate == "retries" and instance.copy.attempt == 1)
        if fails and instance.drain is None:
            self.fail(instance)
        else:
            super()._ended(instance, seconds)

    def _observe(self):
        ready = [each.copy for each in self.instances.values() if each.status.state == "ready"]
        for id in (each.replica.job for each in self.instances if each.replica.job in self.wish_of):
            used = self.state.jobs[self.state.jobs[id].spec.used_models[0].job]
            self.answered[id] |= {
                training_of(used.spec_of(each.revision)) for each in ready if each.replica.job == used.id
            }
        if self.model is not None and self.model.pending is not None and not self._is_settling:
            self._is_settling = True
            self.after(self.random.choice([0.01, 1, 20]), self._settle)

    def _settle(self):
        self._is_settling = False
        job = self.model
        if job is None or job.pending is None:
            return
        command = cmd.SettleWeights(
            job=job.id, asked_at_index=job.pending.asked_at_index, revision=job.revision, reason=UNUSABLE
        )
        path = parse_job_path(job.pending.spec.requirements.weights[0])
        assert job.pending.spec.env == placeholder(path.job).env, "its recorded request names another training"
        if (obstacle := obstacle_to_weights(self.state, job)) is not None:
            if obstacle != job.pending.reason:
                self.do(replace(command, reason=obstacle))
        elif self.fates[path.job] == "unusable":
            self.do(command)
        else:
            source = source_of(self.state.jobs[path.job], path, upload_of(path.job), ())
            self.do(replace(command, spec=tuned(source.weights), sources=(source,)))

    # --- the verdict ---

    def check(self):
        for id, trainings in self.answered.items():
            job = self.state.jobs[id]
            named = {source.job for got in job.got_revisions for source in got.sources}
            is_abridged = len(job.got_revisions) == 4
            assert named, f"{id} names no weights"
            assert trainings <= named or is_abridged, f"{id} got {trainings}, and names {named}"
            codes = {warning.code for warning in job.warnings}
            assert len(trainings) < 2 or "weights_changed" in codes, f"{id} got {trainings} without a warning"
            self.counts["scores"] += 1
            self.counts["changed"] += len(trainings) > 1
            wishes = self.wishes[self.wish_of[id] :]
            allowed = {each for wish in wishes for each in (wish.training, *self.reruns[wish.training])}
            if None in allowed or trainings <= allowed:
                continue
            self.counts["warned"] += 1
            assert "old_weights" in codes, f"{id} got {trainings} in place of {allowed}, without a warning"
            asked = (wishes[0].training, *self.reruns[wishes[0].training])
            was_cancelled = any(
                (self.state.jobs[each].stopping or job.stopping).result == "cancelled" for each in asked
            )
            is_late = job.submitted_at_utc - self.state.time_utc + self.now > wishes[0].at + DAY
            assert job.owner != OWNER or was_cancelled or is_late, f"{id} got {trainings} in place of {allowed}"
