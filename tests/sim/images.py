"""Simulate a registry, the hosts' container engines, and users whose jobs have images.

`Engine` stands in for runtime/process/start/image.py. It asserts that all runs of a revision have the same content.
"""

import math
from functools import partial

from msgspec.structs import replace

from gpulayer.core.cluster.commands import ImagePulled
from gpulayer.core.cluster.jobs.images import RETRY_SECONDS
from gpulayer.core.replica.messages import PullProgressed, StartRefused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.image import Containers, ImagePin, image_key
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.start.image import REPORT_AGAIN_SECONDS
from tests.core.cluster.batch_invariants import draw_batch
from tests.core.cluster.engines import update
from tests.core.cluster.states import submit
from tests.sim.users import People, draw_job, with_command

BUILT, UNKNOWN = "localhost/built", "unknown"
PUSHED = ("app:1", "app:2")
REFERENCES = (*PUSHED, *PUSHED, BUILT, UNKNOWN, None)
POLL_SECONDS = 0.1
# The longest backoff, and then the updates that were waiting for it.
SETTLED_SECONDS = RETRY_SECONDS[-1] + 90.0


class Registry:
    def __init__(self):
        self.tags, self._pushes = {}, 0
        self.contents = {}
        """What the runs of each job and revision have executed."""

    def push(self, reference):
        self._pushes += 1
        id = f"sha256:{self._pushes:064x}"
        self.tags[reference] = ImagePin(id=id, digest=f"app@{id}")


class Engine:
    """One host's images. They outlive the daemon, but its pulls do not."""

    def __init__(self, working, host, registry):
        self._working, self._host, self._registry = working, host, registry
        self._machine, self._chance = working.machines[host.index], working.stream(f"engine {host.index}")
        self.offline_until = 0.0
        self._tags, self._pins, self._provided, self._next = {}, set(), {}, {}
        self._publish()

    def load(self, reference, pin):
        self._tags[reference] = pin
        self._pins.add(pin)
        self._publish()

    def prune(self):
        self._tags = {name: pin for name, pin in self._tags.items() if name == BUILT}
        self._pins = set(self._tags.values())
        self._publish()

    def _publish(self):
        keys = sorted({*map(image_key, self._tags), *(image_key(pin.id) for pin in self._pins)})
        self._working.change_capabilities(self._host, containers=Containers(engine="podman", images=tuple(keys)))

    def _spawn(self, task):
        """Run a generator that yields the seconds to wait, for as long as the current daemon lives."""
        process = self._host.process

        def resume(steps):
            if (seconds := next(steps, None)) is not None:
                self._working.timeline.after(seconds, process._put, resume, steps)

        self._working.timeline.after(0.0, process._put, lambda: resume(task(self._working.obeying[process])))

    def _get(self, image, show):
        """Return the image's content, or why this host cannot have it."""
        own = self._tags.get(image.reference) if image.pin is None else image.pin if image.pin in self._pins else None
        if own is not None and (image.pin is not None or image.revision == 1 or image.reference == BUILT):
            return own
        show("pulling")
        yield self._chance.choice((0.05, 0.5, 3.0))
        show("")
        found = self._registry.tags.get(image.reference)
        if self._working.now < self.offline_until or found is None:
            return own or Reason(code="image_unavailable" if found is None else "pull_failed", text="cannot pull")
        self.load(image.reference if image.pin is None else image.pin.id, image.pin or found)
        return image.pin or found

    def _report(self, obeying, attempt, revision, found):
        said = {"failure" if isinstance(found, Reason) else "pin": found}
        job, index = attempt.replica.job, attempt.replica.index
        obeying.report(ImagePulled(job=job, replica=index, attempt=attempt.attempt, revision=revision, **said))

    def _show(self, attempt, is_next, text):
        self._machine._say(attempt, PullProgressed(text=text, is_next=is_next))

    def provide(self, attempt, effect, start):
        def task(obeying):
            report_at, found = -math.inf, None
            while not obeying.is_withdrawn(attempt):
                order = obeying.orders[attempt]
                image = order.spec.wanted_image(order.assignment.revision)
                if found is None or image.pin not in (None, found):
                    found = yield from self._get(image, partial(self._show, attempt, False))
                    if isinstance(found, Reason):
                        self._working.across.counts[found.code] += 1
                        self._machine._say(attempt, StartRefused(run=effect.run, reason=found))
                        return
                elif image.pin is not None:
                    self._provided[attempt] = image.revision, found
                    break
                else:
                    if self._working.now >= report_at:
                        self._report(obeying, attempt, image.revision, found)
                        report_at = self._working.now + REPORT_AGAIN_SECONDS
                    yield POLL_SECONDS
            start(obeying.is_withdrawn(attempt))

        self._spawn(task)

    def pull_next(self, attempt, image):
        def task(obeying):
            while self._next[attempt] is image:
                found = yield from self._get(image, partial(self._show, attempt, True))
                self._working.across.counts["pulls ahead"] += 1
                if found == image.pin or self._next[attempt] is not image:
                    return
                self._report(obeying, attempt, image.revision, found)
                yield REPORT_AGAIN_SECONDS

        self._next[attempt] = image
        if image is not None:
            self._spawn(task)

    def executed(self, attempt):
        revision, content = self._provided[attempt]
        first = self._registry.contents.setdefault((attempt.replica.job, revision), content)
        assert content == first, f"{attempt} runs {content}, but revision {revision} has run {first}"
        self._working.across.counts["containers"] += 1

    def content_of(self, attempt):
        return self._provided[attempt][1]


class ImageUsers(People):
    """Users whose jobs have images. Meanwhile tags move, hosts lose the registry, and images are pruned."""

    def __init__(self, working):
        super().__init__(working)
        self.registry = Registry()
        for reference in PUSHED:
            self.registry.push(reference)
        for host, machine in zip(working.hosts, working.machines, strict=True):
            machine.engine = Engine(working, host, self.registry)
        self._built = ImagePin(id=f"sha256:{'b' * 64}")
        working.machines[-1].engine.load(BUILT, self._built)
        working.timeline.after(3.0, self._disturb)

    def _disturb(self):
        if self.is_over:
            return
        chance = self._chance
        engine = chance.choice(self.working.machines).engine
        match chance.choice(("push", "push", "offline", "prune", "update", "update")):
            case "push":
                self.registry.push(chance.choice(PUSHED))
            case "offline":
                engine.offline_until = self.working.now + chance.choice((2.0, 15.0))
            case "prune":
                engine.prune()
            case _:
                if services := [job for job in self._jobs() if job.spec.kind == "service"]:
                    self._ask(update(chance.choice(services), image=chance.choice(REFERENCES), renews=True))
        self.working.timeline.after(chance.uniform(0.5, 4.0), self._disturb)

    def _submit(self):
        self._count += 1
        chance, name = self._chance, f"p{self._count}"
        spec = draw_job(chance, name)
        if chance.random() < 0.2:
            spec = with_command(draw_batch(chance, name, len(self.working.hosts), []), lasts=0.3)
        spec = replace(spec, requirements=replace(spec.requirements, image=chance.choice(REFERENCES)))
        self._ask(submit(spec, JobId(f"j-{name}")))

    def _jobs(self):
        led = self.working.leading()
        jobs = led.machine.state.jobs.values() if led is not None else ()
        return [job for job in jobs if job.is_live and job.id.startswith("j-p")]

    def settle(self):
        """Make every image available. Then all backoffs must end, and each container must have its revision's pin."""
        working = self.working
        self.registry.push(UNKNOWN)
        for machine in working.machines:
            machine.engine.offline_until = 0.0
            machine.engine.load(BUILT, self._built)
        working.run(4.0)  # for the pulls that are about to fail

        def obstacle():
            waiting = [job.name for job in self._jobs() if any(map(job.queueing.waits_for_image, job.wanted))]
            return f"{waiting} are in a backoff" if waiting else working.across.unwell()

        try:
            working.wait_for(lambda: not obstacle(), SETTLED_SECONDS, 0.5)
        except AssertionError as error:
            raise AssertionError(f"{obstacle()}: {error}") from error
        copies = ((job, copy) for job in self._jobs() for replica in job.replicas for copy in replica.instances)
        pins = {copy.id: job.spec_of(copy.revision).image_pin for job, copy in copies}
        for machine, run in working.running():
            content = run.order.spec.image and machine.engine.content_of(run.attempt)
            assert content == pins.get(run.attempt, content), f"{run.attempt} was adopted with another image"
