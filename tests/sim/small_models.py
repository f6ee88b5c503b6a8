"""A model that can also answer on a CPU."""

from msgspec.structs import replace

from gpulayer.model.serving.fallback import digest_of
from gpulayer.model.serving.plan_record import VARIABLE, Builds, CpuSize, OnCpu, PlanRecord
from tests.sim.pool import model

SIZES = (CpuSize(context=32768, memory_mib=12 * 1024), CpuSize(context=8192, memory_mib=6 * 1024))
ON_CPU = OnCpu(instead_of_gpus_milli=1000, sizes=SIZES)


def served(name="chat", on_cpu=ON_CPU, **options):
    spec = replace(model(name, models=(name,), **options), argv=("sh", "-c", "", "llama.cpp"))
    builds = Builds(title="", digest=digest_of(spec), parts=1, on_cpu=on_cpu)
    record = PlanRecord(request="", model=name, engine="llama.cpp", task="chat", sources=(), scaling={}, builds=builds)
    return replace(spec, env=((VARIABLE, record.encoded()),))
