"""Random lives of one service with canaries, beside drains, lost hosts, yields, stops, restarts and new leaders.

Two invariants are checked after every log entry. The checks know only what the simulated person has asked for, and
the releases' commands, so they share no rule with the product:

- Only a person promotes a canary. No other replica is ever placed with its release, and it does not stay the only one.
- A port opens only after a successful update that asked for it.

`python -m tests.sim.canary_life 1 200` runs these seeds, and `python -m tests.sim.canary_life 17` prints one's steps.
"""

import random
import sys
from collections import Counter

from msgspec.structs import replace

from gpulayer.api.services.update_plans import with_canary
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.services.rollbacks import restored_spec
from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.views.releases import rollback_target
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.services.safeguards import default_safeguards
from tests.core.cluster.states import batch, service
from tests.sim.life.world import EventfulWorld

STEPS = 60
WEB = "j-web"
# The leader needs one entry to stop a canary that yields have left alone.
ALONE_SECONDS_MAX = 5.0
_NO_ACCESS = {"expose": False, "public": False, "private": False, "expose_port": None}
_CLOSED = ({"expose": True}, {"private": True})
_OPEN = ({"expose": True, "public": True}, {"expose_port": 9000})


class CanaryLife(EventfulWorld):
    """A release is named by its command. One whose name begins with `bad` crashes at its start."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.breaches, self.story, self.exercised = [], [], Counter()
        self._unapproved = {}
        """By release: how many replicas may run it."""
        self._tried = {}
        """By unapproved release: the replicas that have been placed with it."""
        self._open_releases = set()
        """The releases whose update has asked for an open port."""
        self._may_be_open = False
        self._alone_since = None
        super().__init__(*(self.random.choice((1, 1, 2)) for _ in range(self.random.randint(3, 5))))
        least = self.random.choice((None, None, 0, 1))
        scaling = {} if least is None else {"min_replicas": least, "max_replicas": 3, "scale_down_after_seconds": 900}
        self.submit(replace(service("web", gpus=1, expose=True, **scaling), argv=("first",)), 2.0)
        self.run(5)
        self.do(cmd.ScaleJob(job=WEB, replicas=self.random.randint(2, 3)))
        self.run(10)
        self.on_entry = self._check

    @property
    def web(self):
        return self.state.jobs[WEB]

    def live(self):
        for _ in range(STEPS):
            weights = self._weights()
            (step,) = self.random.choices(list(weights), list(weights.values()))
            if self.web.stopping is None:
                self.story.append(f"{self.now:.1f} s: {step.__name__.strip('_')}")
                step()
            self.run(self.random.choice((0, 0.01, 1, 5, 30, 60)))
        return self

    def _weights(self):
        return {
            self._canary: 1 if self.web.revisions.canary else 15,
            self._update: 1,
            self._patch: 1,
            self._promote: 1,
            self._roll_back: 1,
            self._drain: 3,
            self._lose_host: 3,
            self._repair_hosts: 4,
            self._take_gpus: 3,
            self._stop_replica: 2,
            self._park: 1,
            self._resume: 10 if self.web.size < 2 else 1,
            self._restart: 1,
            self._call: 2,
            self.change_leader: 2,
        }

    # --- the person ---

    def _canary(self):
        self._release_new(canary=self.random.choice((1, 1, 2)), is_patch=self.random.random() < 0.7)

    def _update(self):
        self._release_new(canary=0, is_patch=False)

    def _release_new(self, *, canary, is_patch):
        name = f"{self.random.choice(('good', 'good', 'bad'))}{len(self.story)}"
        spec = self.web.revisions.intended_spec
        # Autoscaling needs a gateway.
        access = self.random.choice((*_CLOSED, *_OPEN, *([] if spec.is_autoscaled else [{}, {}])))
        gpus_milli = self.random.choice((1000, 1000, 1000, 2000))
        needs = replace(spec.requirements, gpus_milli=gpus_milli)
        spec = replace(spec, argv=(name,), requirements=needs, **_NO_ACCESS | access)
        if access not in _CLOSED:
            self._open_releases.add(name)
        if canary:
            # It takes over the replicas that earlier unfinished updates have reached.
            unfinished = self.web.revisions.open_rollout is not None
            self._unapproved[name] = self.web.size - 1 if unfinished else canary
        self.story.append(f"    {name}: canary={canary}, is_patch={is_patch}, {gpus_milli=}, {access}")
        self._send(spec, canary=canary, is_patch=is_patch)

    def _patch(self):
        self._send(replace(self.web.revisions.intended_spec, priority=self.random.randint(0, 1)), is_patch=True)
        self._tried.clear()  # it chooses another canary in place of one that has yielded

    def _roll_back(self):
        if (target := rollback_target(self.web)) is not None:
            spec = restored_spec(self.state, self.web, self.web.spec_of(target))
            self._send(replace(spec, replicas=self.web.spec.replicas), back_to=target)

    def _send(self, spec, *, canary=0, **options):
        safeguards = default_safeguards(spec, None, None)
        update = cmd.UpdateJob(job=WEB, spec=spec, revision=self.web.revision, safeguards=safeguards, **options)
        try:
            self.do(with_canary(self.state, self.web, update, canary))
        except Refused:
            self.exercised["an update was refused"] += 1

    def _promote(self):
        release = self.web.spec.argv[0]
        limit = self._unapproved.pop(release, None)
        if not isinstance(self.do(cmd.PromoteCanary(job=WEB, revision=self.web.revision)), Rejected):
            self.exercised["a canary was promoted"] += 1
        elif limit is not None:
            self._unapproved[release] = limit

    def _stop_replica(self):
        self.do(cmd.StopReplica(job=WEB, replica=self.random.randrange(3), shrinks=self.random.random() < 0.2))

    def _park(self):
        self.do(cmd.ParkJob(job=WEB))

    def _resume(self):
        self.do(cmd.ScaleJob(job=WEB, replicas=self.random.choice((1, 2, 3, 3))))

    def _restart(self):
        self.do(cmd.RestartReplicas(job=WEB, replicas=tuple(each.index for each in self.web.wanted)))

    # --- the cluster ---

    def _drain(self):
        self.drain(self.random.choice(sorted(self.state.nodes)), self.random.choice((None, 20)))

    def _lose_host(self):
        self.lose_host(self.random.choice(sorted(self.state.nodes)))

    def _repair_hosts(self):
        for node in sorted(self.state.nodes):
            self.boot_host(node)
            self.do(cmd.UncordonNode(node=node))

    def _take_gpus(self):
        for number in range(self.random.randint(1, 5)):
            self.submit(batch(f"train{len(self.story)}-{number}", gpus=1, priority=5), self.random.choice((20, 100)))

    def _call(self):
        if self.web.spec.is_relayed and not self.web.is_parked:
            self.request("web")

    def _started(self, instance, seconds):
        copy = instance.copy
        is_bad = self.state.jobs[copy.replica.job].spec_of(copy.revision).argv[0].startswith("bad")
        super()._started(instance, None if is_bad else seconds)

    # --- the invariants ---

    def _check(self, before, command, events):
        self.story += [f"{self.now:.1f} s:   {each.text}" for each in events]
        self._check_canaries(before.jobs[WEB], events)
        self._check_ports(events)

    def _require(self, condition, text):
        if not condition:
            self.breaches.append(f"{self.now:.1f} s: {text}")

    def _release_of(self, instance):
        return self.web.spec_of(instance.revision).argv[0]

    def _check_canaries(self, before, events):
        known = {each.id for replica in before.replicas for each in (*replica.instances, *replica.lost)}
        instances = [each for replica in self.web.wanted for each in replica.instances if each.withdrawn is None]
        has_canary = self.web.spec.argv[0] in self._unapproved
        for instance in (each for each in instances if each.id not in known):
            release = self._release_of(instance)
            needs = self.web.spec_of(instance.revision).requirements
            self._require(len(instance.devices) * 1000 == needs.gpus_milli, f"{instance.id} has another release's GPUs")
            if release in self._unapproved:
                tried = self._tried.setdefault(release, set())
                tried.add(instance.replica.index)
                self._require(len(tried) <= self._unapproved[release], f"{release} has spread to {sorted(tried)}")
            elif has_canary:
                self.exercised["an old replica was placed beside a canary"] += 1

        current = [each.assignment for each in self.web.wanted]
        is_alone = (
            has_canary
            and bool(current)
            and all(each and self._release_of(each) in self._unapproved for each in current)
        )
        if self._alone_since is not None:
            self._require(self.now - self._alone_since < ALONE_SECONDS_MAX, "canaries are the whole service")
        self._alone_since = (self._alone_since or self.now) if is_alone else None
        for event in events:
            if has_canary and event.job == WEB:
                self.exercised[f"{event.kind} beside a canary"] += 1
                self._require(event.kind != "job.update_ended", "an update has ended without its promotion")

    def _check_ports(self, events):
        """The gateways' catalog decides whether a node filters the port."""
        release = self.web.spec.argv[0]
        has_succeeded = self.web.revisions.open_rollout is None
        if has_succeeded:
            self._require(release not in self._unapproved, f"{release} has become the service without a promotion")
            # A rollback does not close a port that a successful update has opened, unless it restores a URL.
            self._may_be_open = release in self._open_releases or (self._may_be_open and self._is_open())
        if not self.web.wanted:
            return
        if not self._is_open():
            self.exercised["a port stayed closed during an update"] += release in self._open_releases
            return
        self.exercised["a port was open"] += 1
        self._require(self._may_be_open or self._is_woken(release), f"the port is open with {release}")

    def _is_open(self):
        return not any(each.is_closed for each in services_of(self.state) if each.job == WEB)

    def _is_woken(self, release):
        """Return whether the manual's exception applies: no old replica is left of a model that may sleep."""
        running = (each for replica in self.web.replicas for each in replica.instances if each.withdrawn is None)
        is_asked_for = release in self._open_releases and release not in self._unapproved
        is_new = all(self._release_of(each) == release for each in running)
        return self.web.spec.min_replicas == 0 and is_asked_for and is_new


def main(first, last=None):
    exercised = Counter()
    breached = 0
    for seed in range(first, (last or first) + 1):
        life = CanaryLife(seed).live()
        exercised += life.exercised
        breached += bool(life.breaches)
        if last is None:
            print(*life.story, sep="\n")
        if life.breaches:
            print(f"seed {seed}: {life.breaches[0]}")
    print(
        *(f"{count:7} {name}" for name, count in sorted(exercised.items())), f"{breached} lives with a breach", sep="\n"
    )
    return int(breached > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
