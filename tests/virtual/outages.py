"""Let one fault happen, and judge by what the user has afterwards (P13 to P16)."""

import trio

from tests.virtual.faults import FAULTS, HOUR
from tests.virtual.files import gpulayer
from tests.virtual.hosts import eventually
from tests.virtual.judge import Episode

BATCH_WAITS_SECONDS = 300
# An original that returns within this time stays, whatever its replacement has written.
ORIGINAL_STAYS_SECONDS = 540
# Enough to notice a fault, elect a leader and move a service.
REACTION_SECONDS = 30
TRAININGS = {
    "plain": {},
    "retries": {"retries": 1},
    "timeout": {"timeout_seconds": 240},
    "workdir": {"retries": 1, "shares": "workdir"},
    "run": {"retries": 1, "shares": "run"},
}


class Outage(Episode):
    async def prepare(self):
        lab = self.lab
        self.fault = FAULTS[self.plan.fault]
        await lab.fill(TRAININGS[self.plan.trainings])
        self.token = await lab.client.create_token("read", lasts_seconds=2 * HOUR)
        self.has_written_elsewhere = False
        self.drained = await lab.host_of(self.plan.drained) if self.plan.drained else None
        if self.drained:
            await lab.client.drain(self.drained.name, deadline_seconds=4 * HOUR)
            await trio.sleep(15)

    async def happen(self):
        lab = self.lab
        self.earlier_files_left = await self._count_files_left()
        async with self.fault.begin(self.victim):
            await self._live_through()
        await trio.sleep(15)
        if self.drained:
            assert await eventually(lambda: lab.client.uncordon(self.drained.name)), "uncordon fails"

    async def judge(self):
        await self._judge_notebook()
        await self._judge_trainings()
        await self._judge_token()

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
        elif self.plan.writes and await lab.write_note(lab.notebook):
            self.has_written_elsewhere = has_moved
        if lab.stateful and self.plan.writes:
            await lab.write_note(lab.stateful)
        if lab.stateful and lab.stateful.runs[-1].host is self.victim and not self.victim.is_connected:
            await self._judge_wait_of_stateful()

    async def _judge_wait_of_stateful(self):
        if self.fault.keeps_leader or len(self.lab.hosts) > 2:
            hints = [each["hint"] for each in (await eventually(self.lab.client.status, 10))["problems"]]
            self.expect(any("stateful.0 --empty" in hint for hint in hints), f"P16: the hints are {hints}")

    async def _judge_problems(self):
        status = await eventually(self.lab.client.status, 10) or {}
        texts = [each["text"] for each in status.get("problems", ())]
        self.expect(any(self.victim.name in text for text in texts), f"P16: the problems are {texts}")

    async def _judge_notebook(self):
        lab = self.lab
        found = await lab.ask(lab.notebook)
        if self.has_written_elsewhere and self.plan.seconds > ORIGINAL_STAYS_SECONDS:
            return  # either may stay
        lacking = sorted(self.notes_at_home - found)
        self.expect(not lacking, f"P13: the original has returned, but the notebook lacks {lacking}")
        if self.has_written_elsewhere and not lacking:
            is_told = await self._count_files_left() > self.earlier_files_left
            self.expect(is_told, "P13: the files of the other copy are not named")

    async def _count_files_left(self):
        return sum([each["kind"] == "job.files_left" async for each in self.lab.client.events()])

    async def _judge_trainings(self):
        for training in self.lab.trainings:
            first, *later = training.runs
            was_switched_off = self.fault.ends_processes and (first.host is self.victim or self.fault.hits_all)
            if training.workdir and later:
                await self._judge_shared_directory(training, was_switched_off=was_switched_off)
                continue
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
        await self.lab.finish_trainings()
        for training in self.lab.trainings:
            has_succeeded = any(run.state == "succeeded" for run in training.runs)
            state = (await self.lab.status(training.name))["state"]
            self.expect(has_succeeded == (state == "succeeded"), f"P14: {training.name} has ended as {state}")

    async def _judge_shared_directory(self, training, *, was_switched_off):
        if was_switched_off:
            return
        may_repeat = not self.fault.host_answers and self.plan.seconds > BATCH_WAITS_SECONDS
        self.expect(may_repeat, f"P17: a retry of {training.name} has started beside the attempt in its directory")
        status = await gpulayer(self.lab.desk, "job", "status", training.name)
        self.expect("two attempts" in status, f"P17: nothing says that two attempts have written\n{status}")

    async def _judge_token(self):
        ends = {each["id"]: each["expires_at_utc"] for each in await self.lab.client.tokens()}
        self.expect(ends.get(self.token["id"]) == self.token["expires_at_utc"], "P15: a token expires early")
