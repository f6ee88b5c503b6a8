"""Draw one life from a seed: a small cluster, more work than it can hold, traffic, commands and faults."""

from random import Random

from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    RemoveTeam,
    SetOwnerLimits,
    SetQuota,
    SetTeam,
    StopJob,
    UncordonNode,
    UpdateJob,
)
from tests.core.cluster.states import CANCELLED, GIB, batch, service
from tests.sim.life.world import EventfulWorld
from tests.sim.pool import model

LIFE_SECONDS = 3600.0
START_SECONDS_MAX = 30.0
REQUEST_SECONDS_MAX = 40.0
OWNERS = ("ann", "bob", "eve")
TEAMS = ("vision", "speech")
SHAPES = ((4,), (8,), (2, 2), (4, 4), (4, 4), (2, 4), (8, 4), (8, 8), (2, 2, 2), (4, 4, 4), (8, 2, 2), (2, 2, 4, 4))


class Story:
    """Puts a whole life on the timeline of `world`. `on_leader_change` is called at each election."""

    def __init__(self, seed, *, has_teams=False):
        self._random = random = Random(seed)
        # A source of its own, so that the other half of the lives stay as they were when their seeds found a bug.
        self._restricting = Random(f"restrictions {seed}") if seed % 2 == 0 else None
        self._lending = Random(f"teams {seed}") if has_teams else None
        self._sizes = random.choice(SHAPES)
        self.world = EventfulWorld(*self._sizes, stop_seconds=random.choice((1.0, 2.0, 9.0)), checks=False)
        self.on_leader_change = lambda: None
        # In some lives all work is equal, so that no priority excuses a wait.
        self._priorities = random.choice(((50,), (50,) * 6 + (10, 90), (10, 50, 50, 90)))
        self._services, self._batches = [], []
        self._add_teams()
        self._add_limits()
        self._add_permanent_services()
        for number in range(random.randint(2, 5)):
            self._add_model(f"model{number}")
        for number in range(random.randint(1, 2)):
            self._add_sweep(f"sweep{number}")
        for number in range(random.randint(3, 7)):
            self._add_batch(f"job{number}")
        for number in range(random.randint(0, 2)):
            self._add_terminal(f"shell{number}")
        if random.random() < 0.4:
            self._add_schedule()
        self._add_commands()
        self._add_faults()

    def _at(self, earliest, latest, call, *arguments):
        """Call at a random time between two fractions of the life, and return that time."""
        seconds = self._random.uniform(earliest, latest) * LIFE_SECONDS
        self.world.after(seconds, call, *arguments)
        return seconds

    def _needs(self, *gpus):
        """Return the options that every kind of job has. A node has 16 CPUs and 64 GiB."""
        random = self._random
        return {
            "gpus": random.choice([each for each in gpus if each <= max(self._sizes)]),
            "cpus_milli": 1000 * random.choice((0, 0, 1, 2, 4, 10)),
            "memory_mib": GIB * random.choice((0, 0, 0, 4, 16, 40)),
            "priority": random.choice(self._priorities),
        }

    def _ranks(self, chance):
        """Return the options of a gang or a group, or none."""
        if len(self._sizes) == 1 or self._random.random() >= chance:
            return {}
        nodes = self._random.randint(2, len(self._sizes))
        most = sorted(self._sizes)[-nodes]
        return {"nodes": nodes, "gpus": self._random.choice((1, 2, most))}

    def _restricted(self, spec):
        """Return the job, sometimes with options that restrict where and when it runs."""
        if (random := self._restricting) is None:
            return spec
        names = [f"n{number + 1}" for number in range(len(self._sizes))]
        if random.random() < 0.15 and len(names) > 1:
            spec = replace(spec, exclude_node=tuple(sorted(("elsewhere", random.choice(names)))))
        if random.random() < 0.15 and spec.node is None:
            spec = replace(spec, on_nodes=tuple(sorted(random.sample(names, random.randint(1, len(names))))))
        if spec.kind == "batch" and random.random() < 0.3:
            spec = replace(spec, requirements=replace(spec.requirements, exclusive=True))
        if spec.kind == "batch" and random.random() < 0.2:
            spec = replace(spec, singleton="one")
        return spec

    def _submit(self, spec, seconds, owner):
        """With teams, more batch jobs are preemptible, and some services run only as guests."""
        state, random = self.world.state, self._lending
        foreign = sorted(name for name, host in state.team_hosts.items() if owner not in state.teams[host.team].members)
        if foreign and spec.kind == "batch" and random.random() < 0.5:
            grace = 10 if spec.timeout_seconds else random.choice((10, 3600))
            spec = replace(spec, preemptible=True, stop_grace_seconds=grace)
        elif foreign and spec.kind == "service" and random.random() < 0.4:
            spec = replace(spec, preemptible=True, on_nodes=tuple(foreign))
        self.world.submit(spec, seconds, owner)

    def _owner(self):
        return self._random.choice(OWNERS)

    # --- services ---

    def _add_permanent_services(self):
        random = self._random
        for number in range(random.choice((0, 1, 1, 2))):
            options = self._needs(0.5, 1, 1, sum(self._sizes) // 4) | {"movable": random.random() < 0.5}
            if ranks := self._ranks(0.15):
                options |= ranks | {"gpus": 1}
            spec = service(f"web{number}", expose=True, **options)
            submitted_at = self._submit_service(spec, random.choice((0.0, 0.0, 0.5)))
            self._add_traffic(spec.name, submitted_at, "rare")

    def _add_model(self, name):
        random = self._random
        options = self._needs(0.5, 0.5, 1, 1, 1, 2, 2, 4, 8) | self._ranks(0.15)
        options |= {
            "keep_warm": random.random() < 0.4,
            "scale_down_after_seconds": random.choice((60, 300, 900)),
            "hold_timeout_seconds": random.choice((120, 600, 600)),
        }
        if "nodes" not in options and options["gpus"] <= 2 and random.random() < 0.4:
            least = random.choice((0, 0, 1))
            options |= {"min_replicas": least, "max_replicas": 3, "target_concurrency": 1, "spread": "any"}
        submitted_at = self._submit_service(model(name, **options), random.choice((0.02, 0.02, 0.4)))
        self._add_traffic(name, submitted_at, random.choice(("rare", "periodic", "sessions", "sessions", "steady")))

    def _submit_service(self, spec, latest):
        self._services.append(spec.name)
        start_seconds = self._random.uniform(3, START_SECONDS_MAX)
        return self._at(0, latest, self._submit, self._restricted(spec), start_seconds, self._owner())

    def _add_traffic(self, name, submitted_at, kind):
        random, at = self._random, submitted_at + 1
        while True:
            match kind:
                case "rare":
                    pause, count, gap, seconds = random.expovariate(1 / 900), 1, 0, 1.0
                case "periodic":
                    pause, count, gap, seconds = 200, 1, 0, 0.5
                case "sessions":
                    pause, count, gap = random.expovariate(1 / 500), random.randint(2, 12), random.uniform(1, 10)
                    seconds = random.uniform(1, 12)
                case _:  # never idle, for a quarter of an hour at a time
                    pause, count, gap, seconds = random.expovariate(1 / 600), 45, 20, REQUEST_SECONDS_MAX
            at += pause
            if at > LIFE_SECONDS:
                return
            for _ in range(count):
                self.world.after(at, self._request, name, seconds)
                at += gap

    def _request(self, name, seconds):
        job = self.world.state.jobs.get(f"j-{name}")
        if job is not None and job.is_live and job.stopping is None:
            self.world.request(name, seconds)

    # --- batch work ---

    def _batch_options(self, longest_seconds):
        """Return options for work that takes up to this long. Some time limits are too short, and kill it."""
        random = self._random
        options = {"preemptible": random.random() < 0.4, "retry_max_attempts": 3}
        if random.random() < 0.55:
            options["timeout_seconds"] = round(longest_seconds * random.choice((0.8, 1.05, 1.5, 3)))
        if random.random() < 0.3:
            options |= {"checkpoint": "state", "checkpoint_every_seconds": random.choice((None, 120))}
        return options

    def _add_sweep(self, name):
        random = self._random
        longest = random.choice((150, 400, 700))
        lengths = [random.uniform(0.4, 1) * longest for _ in range(17)]
        options = self._needs(0.5, 1, 1, 1, 2) | self._batch_options(longest)
        options["cpus_milli"] = min(options["cpus_milli"], 4000)
        options["memory_mib"] = min(options["memory_mib"], 16 * GIB)
        spec = batch(name, completions=random.choice((12, 40, 1000)), max_failures=1000, **options)
        self._submit_batch(spec, lambda index: lengths[index % len(lengths)], 0, 0.3)

    def _add_batch(self, name):
        random = self._random
        seconds = random.choice((40, 150, 400, 900))
        options = self._needs(0, 0.5, 1, 2, 2, 4, 4, 8) | self._batch_options(seconds) | self._ranks(0.3)
        if "nodes" in options:
            options["replicas"] = options["nodes"]
        elif random.random() < 0.1:
            options["node"] = f"n{random.randint(1, len(self._sizes))}"
        self._submit_batch(batch(name, **options), seconds, 0.02, 0.65)

    def _add_terminal(self, name):
        options = self._needs(0.5, 1, 1, 2) | {"timeout_seconds": self._random.choice((None, 1800))}
        self._submit_batch(batch(name, interactive=True, **options), self._random.uniform(60, 1200), 0, 0.7)

    def _submit_batch(self, spec, seconds, earliest, latest):
        self._batches.append(spec.name)
        self._at(earliest, latest, self._submit, self._restricted(spec), seconds, self._owner())

    def _add_schedule(self):
        spec = batch("nightly", **self._needs(1, 2, 4), **self._batch_options(100))
        self.world.schedule(spec, 100, self._owner(), minutes=self._random.choice((10, 15)))

    # --- commands and faults ---

    def _add_teams(self):
        """Give some hosts away at the start. Hosts and people then change teams, and services try to grow."""
        if (random := self._lending) is None:
            return
        names = [f"n{number + 1}" for number in range(len(self._sizes))]
        hosts = {name: random.choice(("vision", "vision", "speech", "")) for name in names}
        for team in TEAMS:
            members = tuple(random.sample(OWNERS, random.choice((1, 1, 2))))
            nodes = tuple(name for name, owner in hosts.items() if owner == team)
            self.world.do(SetTeam(name=team, members=members, nodes=nodes))
        for _ in range(random.randint(1, 6)):
            team = random.choice(TEAMS)
            members = tuple(random.sample(OWNERS, random.choice((1, 1, 2))))
            nodes = tuple(random.sample(names, random.randint(0, len(names))))
            changes = SetTeam(name=team, members=members), SetTeam(name=team, nodes=nodes)
            change = random.choice((*changes, *changes, RemoveTeam(name=team)))
            at = random.uniform(0.05, 0.85) * LIFE_SECONDS
            self.world.after(at, self.world.do, change)
            self.world.after(at + random.uniform(1, 300), self._grow)

    def _grow(self):
        """Update a service that was there first: at the same size, or to more GPUs."""
        random = self._lending
        if earlier := [job for job in self.world.state.live_jobs() if job.kept_hosts]:
            job = random.choice(earlier)
            needs = job.spec.requirements
            needs = replace(needs, gpus_milli=random.choice((needs.gpus_milli, max(2000, needs.gpus_milli))))
            spec = replace(job.spec, argv=(f"/bin/v{job.revision + 1}",), requirements=needs)
            self.world.do(UpdateJob(job=job.id, spec=spec, revision=job.revision))

    def _add_limits(self):
        random, gpus = self._random, sum(self._sizes)
        if random.random() < 0.4:
            quota = random.choice((2, gpus // 2, gpus - 1))
            self.world.do(SetQuota(owner="ann", gpus_milli=1000 * quota))
            if random.random() < 0.5:
                self._fill_quota("ann", quota)
        if random.random() < 0.3:
            changes = random.choice(({"max_cpus": 12}, {"max_memory_mib": 48 * GIB}))
            self.world.do(SetOwnerLimits(owner=random.choice(("ann", "bob")), changes=changes))

    def _fill_quota(self, owner, quota):
        """Let an owner's urgent job need most of a quota that the same owner's sweep keeps full."""
        backlog = batch("backlog", gpus=1, completions=1000, priority=10, retry_max_attempts=3)
        self._at(0, 0.1, self.world.submit, backlog, lambda index: 100 + 37 * (index % 7), owner)
        urgent = batch("urgent", gpus=min(quota, max(self._sizes)), priority=90)
        self._at(0.15, 0.6, self.world.submit, urgent, 150, owner)

    def _add_commands(self):
        random, world = self._random, self.world
        for _ in range(random.choice((0, 1, 2))):
            self._at(0.1, 0.9, self._update, random.choice(self._services))
        if random.random() < 0.3:
            self._at(0.3, 0.9, self._cancel, random.choice(self._services + self._batches))
        if random.random() < 0.15:
            self._at(0.2, 0.8, world.do, SetQuota(owner=self._owner(), gpus_milli=random.choice((2000, 4000, None))))
        if len(self._sizes) > 1 and random.random() < 0.35:
            node = random.choice(sorted(world.state.nodes))
            drained_at = self._at(0.1, 0.8, world.drain, node, random.choice((None, 120)))
            world.after(drained_at + random.uniform(200, 700), world.do, UncordonNode(node=node))

    def _update(self, name):
        if (job := self.world.state.jobs.get(f"j-{name}")) is not None:
            spec = replace(job.spec, argv=(f"/bin/v{job.revision + 1}",))
            self.world.do(UpdateJob(job=job.id, spec=spec, revision=job.revision))

    def _cancel(self, name):
        self.world.do(StopJob(job=f"j-{name}", reason=CANCELLED))

    def _add_faults(self):
        random, world = self._random, self.world
        for _ in range(random.choice((0, 1, 2))):
            self._at(0.05, 0.95, self._change_leader)
        if len(self._sizes) > 1 and random.random() < 0.3:
            node = random.choice(sorted(world.state.nodes))
            lost_at = self._at(0.1, 0.8, world.lose_host, node)
            world.after(lost_at + random.uniform(30, 600), world.boot_host, node)

    def _change_leader(self):
        self.world.change_leader()
        self.on_leader_change()
