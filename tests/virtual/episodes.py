"""Draw one fault, let it happen, and judge by what the user has afterwards (P13 to P16)."""

from typing import NamedTuple

import trio

from tests.virtual import edges
from tests.virtual.faults import FAULTS, HOUR
from tests.virtual.hosts import eventually

BATCH_WAITS_SECONDS = 300
# Enough to notice a fault, elect a leader and move a service.
REACTION_SECONDS = 30
TRAININGS = {"plain": {}, "retries": {"retries": 1}, "timeout": {"timeout_seconds": 240}}


class Plan(NamedTuple):
    fault: str
    seconds: int
    victim: str = "notebook"
    """The host of the `notebook`, the `leader` or a `follower`."""
    drained: str = ""
    """Like `victim`. The drain comes first, and its deadline is hours away."""
    trainings: str = "plain"
    finishing: str = ""
    """The trainings that succeed early in the fault: that of the `victim`, the `others` or `all`."""
    writes: bool = False
    """The user writes to whichever notebook answers at the end of the fault."""


def draw(rng):
    fault = rng.choice([*FAULTS, "reboot", "reboot", "cut"])
    trainings = rng.choice(["plain", "retries", "retries", "timeout"])
    return Plan(
        fault=fault,
        seconds=rng.choice(FAULTS[fault].seconds),
        victim=rng.choice(["notebook", "notebook", "leader", "follower"]),
        drained=rng.choice([*[""] * 6, "leader", "leader", "follower"]),
        trainings=trainings,
        # A shim counts its timeout in real time, so these must end by themselves.
        finishing="all" if trainings == "timeout" else rng.choice(["", "victim", "others", "others", "all"]),
        writes=rng.random() < 0.6,
    )


class Episode:
    def __init__(self, lab, plan):
        self.lab = lab
        self.plan = plan
        self.fault = FAULTS[plan.fault]
        self.breaches = []

    def expect(self, holds, breach):
        if not holds:
            self.breaches.append(breach)

    async def run(self):
        await self._prepare()
        async with self.fault.begin(self.victim):
            await self._live_through()
        await self._recover()
        await self._judge_notebook()
        await self._judge_trainings()
        await self._judge_token()
        return self.breaches

    async def _host_of(self, role):
        lab = self.lab
        if role == "notebook":
            address, _ = await eventually(lambda: lab.endpoint("notebook"))
            return edges.HOSTS[address]
        leader = await eventually(lab.leader)
        return leader if role == "leader" else max(lab.hosts, key=lambda host: host is not leader)

    async def _prepare(self):
        lab = self.lab
        await lab.fill([TRAININGS[self.plan.trainings]] * len(lab.hosts))
        self.drained = await self._host_of(self.plan.drained) if self.plan.drained else None
        if self.drained:
            await lab.client.drain(self.drained.name, deadline_seconds=4 * HOUR)
            await trio.sleep(15)
        self.victim = await self._host_of(self.plan.victim)
        self.home = await self._host_of("notebook")
        lab.notes = await eventually(lab.write_note)
        self.has_written_elsewhere = False
        self.token = await lab.client.create_token("read", lasts_seconds=2 * HOUR)

    async def _live_through(self):
        lab = self.lab
        for training in lab.trainings:
            whose = "victim" if training.runs[0].host is self.victim else "others"
            if self.plan.finishing in (whose, "all"):
                training.finish()
        await trio.sleep(self.plan.seconds)
        if self.plan.seconds < REACTION_SECONDS or len(lab.hosts) == 1:
            return

        if self.fault.keeps_leader or len(lab.hosts) > 2:
            has_leader = await eventually(lambda: lab.client.create_token("read"), 10)
            self.expect(has_leader, "the hosts that are up have no leader")
        if self.plan.fault == "reboot" and not self.drained:
            self.expect(await lab.endpoint("model"), "the model waits for a host that is off")

        endpoint = await lab.endpoint("notebook")
        has_moved = endpoint is not None and endpoint[0] != self.home.address
        may_move = self.home is self.victim and self.plan.seconds > self.fault.service_waits
        self.expect(may_move or not has_moved, "P15: an empty notebook has started within the waiting time")
        if endpoint is None:
            await self._judge_problems()
        elif self.plan.writes and await lab.write_note():
            self.has_written_elsewhere = has_moved

    async def _judge_problems(self):
        status = await eventually(self.lab.client.status, 10) or {}
        texts = [each["text"] for each in status.get("problems", ())]
        self.expect(any(self.victim.name in text for text in texts), f"P16: the problems are {texts}")

    async def _recover(self):
        lab = self.lab
        await trio.sleep(15)
        if self.drained:
            assert await eventually(lambda: lab.client.uncordon(self.drained.name)), "uncordon fails"
        assert await eventually(lab.is_whole), "the cluster does not recover"
        await trio.sleep(15)

        async def has_no_problem():
            return not (await lab.client.status()).get("problems")

        self.expect(await eventually(has_no_problem), "P16: a problem outlasts its cause")

    async def _judge_notebook(self):
        lab = self.lab
        found = await lab.ask_notebook()
        if not self.has_written_elsewhere:
            self.expect(found == lab.notes, f"P13: the notebook has {found} of {lab.notes}")
            return
        self.expect(found == lab.notes[-1:], f"P13: the notebook has {found}, and not the newest of {lab.notes}")
        kept = [path.read_text().split() for path in self.home.data_dir.glob("sandboxes/*/work/notes.txt")]
        self.expect(lab.notes[:-1] in kept, "P13: the files of the other copy are gone")
        told = [each async for each in lab.client.events() if each["kind"] == "job.files_left"]
        self.expect(told and told[-1]["node"] == self.home.name, "P13: the files of the other copy are not named")

    async def _judge_trainings(self):
        for training in self.lab.trainings:
            first, *later = training.runs
            was_switched_off = self.fault.ends_processes and (first.host is self.victim or self.fault.hits_all)
            if not was_switched_off:
                promise = "P14" if later else "P15"
                self.expect(first.state in ("running", "succeeded"), f"{promise}: {training.name} was stopped")
                # Of two hosts, each is cut off from the other.
                was_away = first.host is self.victim or len(self.lab.hosts) == 2
                may_repeat = was_away and self.plan.seconds > BATCH_WAITS_SECONDS
                self.expect(may_repeat or not later, f"P15: {training.name} was started again within the waiting time")
            if any(run.state == "succeeded" for run in training.runs):
                state = (await self.lab.status(training.name))["state"]
                self.expect(state == "succeeded", f"P14: a run of {training.name} has succeeded, but it is {state}")
        assert await eventually(self._finish_trainings), "the trainings do not end"
        for training in self.lab.trainings:
            has_succeeded = any(run.state == "succeeded" for run in training.runs)
            state = (await self.lab.status(training.name))["state"]
            self.expect(has_succeeded == (state == "succeeded"), f"P14: {training.name} has ended as {state}")

    async def _finish_trainings(self):
        for training in self.lab.trainings:
            training.finish()
        return all(each["kind"] == "service" for each in await self.lab.client.jobs())

    async def _judge_token(self):
        ends = {each["id"]: each["expires_at_utc"] for each in await self.lab.client.tokens()}
        self.expect(ends.get(self.token["id"]) == self.token["expires_at_utc"], "P15: a token expires early")
