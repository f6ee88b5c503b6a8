"""The cluster is restored from a backup that is older than the stateful notebook's latest move (P13 and P17)."""

import trio

from gpulayer.node.raft import offline_recovery
from gpulayer.runtime.storage.backup_file import read_file
from tests.virtual.chores import Chore
from tests.virtual.files import gpulayer as command
from tests.virtual.files import restore_commands
from tests.virtual.hosts import eventually


class Restore(Chore):
    """The victim restores the backup on the same host, as docs/operate/recovery.md describes."""

    async def happen(self):
        lab = self.lab
        self.may_change_directory = True
        backup = lab.root / lab.new_name("backup")
        await command(lab.desk, "cluster", "backup", str(backup))
        has_moved = lab.stateful and len(lab.hosts) > 1
        if has_moved:
            source = await lab.host_of("stateful")
            await self.move_stateful(max(lab.hosts, key=lambda host: host is not source))
            assert await eventually(lambda: lab.write_note(lab.stateful)), "the stateful notebook saves nothing"

        for host in lab.hosts:
            await host.cut_power()
        await self._restore(backup)
        await self.victim.boot()
        await trio.sleep(30)
        self.expect(not has_moved or not await lab.endpoint("stateful"), "P13: it starts before the others report")
        for host in lab.hosts:
            if host is not self.victim:
                await host.boot()
        if has_moved:
            await self._choose_newer_directory()

    async def _restore(self, backup):
        data_dir = self.victim.data_dir
        old = data_dir.rename(self.lab.root / self.lab.new_name("old"))
        # The command would run on the real clock.
        await offline_recovery._restore(data_dir, read_file(str(backup))[0], self.victim.name, "")
        for name in ("sandboxes", "peer-port"):  # the other hosts look for it at its old port
            if (old / name).exists():
                (old / name).rename(data_dir / name)

    async def _choose_newer_directory(self):
        lab = self.lab

        async def is_asked():
            return any(each["code"] == "newer_files" for each in (await lab.client.status()).get("problems", ()))

        assert await eventually(is_asked), f"P16: no problem names the newer directory: {await lab.client.status()}"
        await trio.sleep(5)
        self.expect(not await lab.endpoint("stateful"), "P13: it starts on the directory that it had left")
        newer, *_ = await restore_commands(lab.desk, "stateful")
        await command(lab.desk, *newer, "--detach")
