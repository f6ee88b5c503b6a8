"""What must hold after every event, whatever it was (P13, P16 and P17)."""

import trio

from tests.virtual.files import out_of_reach
from tests.virtual.hosts import eventually
from tests.virtual.program import LINES


class Episode:
    """One event. A subclass lets it happen in `happen`, and may judge more."""

    def __init__(self, lab, plan):
        self.lab = lab
        self.plan = plan
        self.breaches = []
        self.may_change_directory = False

    def expect(self, holds, breach):
        if not holds:
            self.breaches.append(breach)

    async def run(self):
        lab = self.lab
        lab.trainings = []
        if lab.stateful:  # first, because a drain stops it
            assert await eventually(lambda: lab.write_note(lab.stateful)), "the stateful notebook saves nothing"
        await self.prepare()
        self.victim = await lab.host_of(self.plan.victim)
        self.home = await lab.host_of("notebook")
        self.notes_at_home = await eventually(lambda: lab.write_note(lab.notebook))
        self._earlier_runs = len(lab.notebook.runs)

        await self.happen()

        await self._await_recovery()
        await self.judge()
        await lab.finish_trainings()
        await self._judge_notebooks()
        for training in lab.trainings:
            await self._judge_files_of(training)
        return self.breaches

    async def prepare(self):
        pass

    async def happen(self):
        raise NotImplementedError

    async def judge(self):
        pass

    async def expect_within_reach(self, job, names, *, mib=1):
        """Return the files that are lost."""
        missing, transcript = await out_of_reach(self.lab.desk, job, names, mib=mib)
        self.expect(not missing, f"P17: no command fetches {sorted(missing)} of {job}\n{transcript}")
        return missing

    async def _await_recovery(self):
        lab = self.lab
        assert await eventually(lab.is_whole), f"the cluster does not recover: {await lab.client.status()}"
        await trio.sleep(15)
        problems = []

        async def has_no_problem():
            problems[:] = (await lab.client.status()).get("problems", ())
            return not problems

        self.expect(await eventually(has_no_problem), f"P16: a problem outlasts its cause: {problems}")

    async def _judge_notebooks(self):
        lab = self.lab
        for notebook in lab.notebooks:
            assert await eventually(lambda name=notebook.name: lab.endpoint(name)), f"{notebook.name} is down"
            found = await lab.ask(notebook)
            elsewhere = notebook.notes.keys() - found - notebook.reported
            has_stayed = all(run.host is self.home for run in notebook.runs[self._earlier_runs :])
            if notebook.is_stateful:
                self.expect(not elsewhere, f"P13: the stateful notebook lacks {sorted(elsewhere)}")
            elif has_stayed and not self.may_change_directory:
                lacking = sorted(self.notes_at_home - found)
                self.expect(not lacking, f"P13: the notebook has started again on its host without {lacking}")
            lost = await self.expect_within_reach(notebook.name, elsewhere)
            notebook.reported |= elsewhere if notebook.is_stateful else lost

    async def _judge_files_of(self, training):
        status = await self.lab.status(training.name)
        if training.workdir is None:
            if len(training.runs) > 1:
                await self.expect_within_reach(training.name, [f"run-{run.pid}" for run in training.runs], mib=0)
        elif status["state"] == "succeeded":
            lines = (training.workdir / "out.txt").read_text().splitlines(keepends=True)
            self.expect(lines == LINES, f"P17: {training.name} has succeeded with {len(lines)} of {len(LINES)} lines")
