"""A borrowed GPU host, for a rehearsal of the kit: the null GPU, a PyTorch, no network, and no Python of ours.

Its commands run in mount and network namespaces of their own, where this clone and its Python are hidden.
"""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE
from tests.accounts import Accounts, open_directory
from tests.fakes import nvidia_smi
from tests.null_gpu import libraries
from tests.null_gpu.host import PATH, driver_in

H200 = "NVIDIA H200", 143771, "9.0"
HIDDEN = (Path(__file__).parents[2], Path(sys.base_prefix))
# $0 is the host's directory. The arguments up to -- are the directories to hide.
_BOOT = """
set -e
mount --bind "$0/accounts/etc" /etc
mount -t tmpfs none /var/cache/ldconfig
for toolkit in /usr/local/cuda*/; do [ ! -d "$toolkit" ] || mount -t tmpfs none "$toolkit"; done
while [ "$1" != -- ]; do mount -t tmpfs none "$1"; shift; done
shift
ip link set lo up
ldconfig -X
find "$0/on-top" -type f >/etc/ld.so.preload
exec "$@"
"""


class BareHost:
    def __init__(self, home, environment):
        self.home = home
        self.driver = driver_in(home, H200, 580, 1)
        Accounts(home / "accounts", has_own_etc=True)
        packages = next(environment.glob("lib/python3*/site-packages"))
        toolkit = [packages / "nvidia" / name for name in ("cu13", "nccl")]
        built = libraries.build([each / "include" for each in toolkit], [each / "lib" for each in toolkit])
        shutil.copy(built.driver, self.driver.library.parent)
        (home / "on-top").mkdir()
        for library in built.on_top:
            shutil.copy(library, home / "on-top")
        (home / "accounts/etc/ld.so.conf.d/00-null-gpu.conf").write_text(f"{self.driver.library.parent}\n")
        nvidia_smi.install(home / "bin", environment / "bin/python")
        (home / "tmp").mkdir()
        (home / "tmp").chmod(0o1777)
        self.env = {"PATH": f"{home}/bin:{environment}/bin:{PATH}", "HOME": str(home), "TMPDIR": str(home / "tmp")}
        self.env[ROOT_VARIABLE] = str(self.driver.root)

    def run(self, *command, **options):
        hidden = [each for each in HIDDEN if each != Path("/usr")]
        boot = ["unshare", "--mount", "--net", "sh", "-c", _BOOT, self.home, *hidden, "--"]
        return subprocess.run([*boot, *map(os.fspath, command)], cwd=self.home, env=self.env, text=True, **options)


@contextmanager
def bare_host(environment):
    """`environment` has CUDA 13's PyTorch, nvidia-ml-py, and for headers nvidia-cuda-crt and nvidia-cuda-cccl."""
    with open_directory() as home:
        host = BareHost(home, environment)
        try:
            yield host
        finally:
            host.driver.remove_locks()
