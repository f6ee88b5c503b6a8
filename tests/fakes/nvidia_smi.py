"""A stand-in for the two queries that the hardware suite asks of nvidia-smi. It reads the fake NVML."""

import sys

import pynvml

MIB = 2**20


def gpu_row(handle):
    # Like the real program, it does not count what the driver reserves as used.
    memory = pynvml.nvmlDeviceGetMemoryInfo(handle, pynvml.nvmlMemory_v2)
    return {
        "uuid": pynvml.nvmlDeviceGetUUID(handle),
        "name": pynvml.nvmlDeviceGetName(handle),
        "driver_version": pynvml.nvmlSystemGetDriverVersion(),
        "compute_cap": "{}.{}".format(*pynvml.nvmlDeviceGetCudaComputeCapability(handle)),
        "memory.total": memory.total // MIB,
        "memory.used": memory.used // MIB,
        "utilization.gpu": pynvml.nvmlDeviceGetUtilizationRates(handle).gpu,
    }


def process_rows(handle):
    uuid = pynvml.nvmlDeviceGetUUID(handle)
    for each in pynvml.nvmlDeviceGetComputeRunningProcesses(handle):
        yield {"gpu_uuid": uuid, "pid": each.pid, "used_memory": each.usedGpuMemory // MIB}


def install(directory, python=sys.executable):
    """Put `nvidia-smi` into the directory. `python` must have nvidia-ml-py."""
    directory.mkdir(exist_ok=True)
    with open(__file__) as source:
        (directory / "nvidia-smi").write_text(f"#!{python}\n{source.read()}")
    (directory / "nvidia-smi").chmod(0o755)


def main(query="--query-gpu=name,memory.used", *_):
    option, _, fields = query.partition("=")
    pynvml.nvmlInit()
    for index in range(pynvml.nvmlDeviceGetCount()):
        handle = pynvml.nvmlDeviceGetHandleByIndex(index)
        for row in [gpu_row(handle)] if option == "--query-gpu" else process_rows(handle):
            print(*(row[each] for each in fields.split(",")), sep=", ")


if __name__ == "__main__":
    main(*sys.argv[1:])
