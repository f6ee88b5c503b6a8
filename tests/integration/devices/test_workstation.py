"""Which GPUs of a workstation take work with default options."""

import os

from tests.fakes.nvml import FakeNvml
from tests.integration.gpus import SLEEP, held, ready, wait_device


def test_a_job_gets_the_gpu_with_a_desktop_and_neither_a_filled_one_nor_the_display_card(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=0)
    with_desktop, filled = nvml.add(2, model="NVIDIA GeForce RTX 3090", memory_mib=24576)
    [display] = nvml.add(model="Quadro P400", memory_mib=1998)
    compositor, shell = os.getpid(), os.getppid()
    nvml.processes(0, {compositor: 25}, graphics={compositor: 25, shell: 320})
    nvml.use(1, 0, used_mib=22000)
    daemon = make_daemon(env=nvml.env()).start()
    wait_device(daemon, filled.uuid, "foreign", text="does not list")

    assert held(daemon, ready(daemon, gpus=1)) == with_desktop.uuid
    waiting = daemon.batch(SLEEP, gpus=1)
    assert held(daemon, ready(daemon, gpus=1, gpu_memory_mib=1024)) == display.uuid
    nvml.use(1, 0, used_mib=300)
    assert held(daemon, waiting) == filled.uuid
