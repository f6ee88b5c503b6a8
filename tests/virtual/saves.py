"""The stateful notebook is saved, cancelled and loaded, as docs/reference/service-files.md describes (P17, P18)."""

import trio

from tests.virtual.chores import Chore
from tests.virtual.faults import power_cut
from tests.virtual.files import commands_in, load_commands, restore_commands
from tests.virtual.files import gpulayer as command
from tests.virtual.hosts import eventually
from tests.virtual.jobs import PROGRAM


class Load(Chore):
    """Unless the victim is `notebook`, it loses power just after the load has been accepted."""

    async def load(self, arguments, notes):
        lab = self.lab
        answer = await command(lab.desk, *arguments, "--detach")
        if self.plan.victim != "notebook":
            async with power_cut(self.victim):
                await trio.sleep(30)
        self.expect(await self.has_notes(notes), f"P17: {arguments} does not bring back {sorted(notes)}: {answer}")

    async def has_notes(self, notes):
        async def answers_with_them():
            return await self.lab.ask(self.lab.stateful) == notes

        return await eventually(answers_with_them, 180)


class SaveAndLoad(Load):
    """The user loads a save over a later note, and then regrets it."""

    async def happen(self):
        lab = self.lab
        if not lab.stateful:
            return
        saved = await lab.ask(lab.stateful)
        archive = lab.root / lab.new_name("save")
        # These hosts have no cgroups, and so no pause.
        answer = await command(lab.desk, "job", "files", "stateful", "--save", str(archive), "--stop")
        assert archive.exists(), answer
        latest = await eventually(lambda: lab.write_note(lab.stateful))
        assert latest, "the stateful notebook does not start after its save"

        await self.load(["job", "files", "stateful", "--load", str(archive)], saved)
        archive.unlink()

        assert await eventually(lab.is_whole), f"the cluster does not recover: {await lab.client.status()}"
        await self.expect_within_reach("stateful", latest)
        newest, *_ = await restore_commands(lab.desk, "stateful")
        answer = await command(lab.desk, *newest, "--detach")
        self.expect(await self.has_notes(latest), f"P17: {newest} does not undo the load: {answer}")


class Cancel(Load):
    """The notebook is cancelled, its disk fills up, and the admin prunes. Then the user submits it again."""

    async def happen(self):
        lab = self.lab
        if not lab.stateful:
            return
        notes = await lab.ask(lab.stateful)
        host = await lab.host_of("stateful")
        cancelled = (await lab.status("stateful"))["id"]
        await command(lab.desk, "job", "cancel", "stateful")
        assert await self.has_ended(cancelled), "the cancelled notebook does not end"

        await self.fill_disks([host])
        await command(lab.desk, "job", "prune", "--free")
        await self.expect_within_reach(cancelled, notes)

        argv = (*PROGRAM, "serve", str(lab.stateful.journal))
        answer = await command(
            lab.desk, "submit", "--service", "--stateful", "--name", "stateful", "--detach", "--", *argv
        )
        printed = load_commands(answer)
        assert printed, f"P17: the submit does not name the earlier files: {answer}"
        assert await eventually(lambda: lab.endpoint("stateful")), "the new notebook does not start"
        await self.load(printed[0], notes)
        await (await lab.client.job(cancelled)).keep(False)


class Resume(Load):
    """The notebook is cancelled by mistake, and the user runs the first command that the cancel prints."""

    async def happen(self):
        lab = self.lab
        if not lab.stateful:
            return
        notes = await lab.ask(lab.stateful)
        cancelled = (await lab.status("stateful"))["id"]
        first, *_ = commands_in(await command(lab.desk, "job", "cancel", "stateful"))
        assert await self.has_ended(cancelled), "the cancelled notebook does not end"
        await self.load(first, notes)
        await (await lab.client.job(cancelled)).keep(False)


class LostDirectory(Load):
    """The notebook's host boots without its directory. That returns later, or else the user loads a save."""

    async def happen(self):
        lab = self.lab
        if not lab.stateful:
            return
        notes = await lab.ask(lab.stateful)
        host = await lab.host_of("stateful")
        archive = lab.root / lab.new_name("save")
        await command(lab.desk, "job", "files", "stateful", "--save", str(archive), "--stop")
        assert await self.has_notes(notes), "the stateful notebook does not start after its save"

        sandboxes = host.data_dir / "sandboxes"
        id = (await lab.status("stateful"))["id"]
        away = lab.root / lab.new_name("away")
        away.mkdir()
        async with power_cut(host):
            for sandbox in list(sandboxes.glob(f"{id}.*")):
                sandbox.rename(away / sandbox.name)
        await trio.sleep(600)
        self.expect(not await lab.endpoint("stateful"), "P18: the stateful notebook has started without its directory")
        loads = [each for each in commands_in(await command(lab.desk, "status")) if "--load" in each]
        assert loads, f"P16: status does not name the missing directory: {await lab.client.status()}"

        if self.plan.victim == "notebook":
            for sandbox in away.iterdir():
                sandbox.rename(sandboxes / sandbox.name)
            self.expect(await self.has_notes(notes), "P18: it does not start when its directory is back")
        else:
            await self.load([str(archive) if each == "FILE" else each for each in loads[0]], notes)
        archive.unlink()
