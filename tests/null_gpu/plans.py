"""Plan a model for one of the table's hosts, without starting anything."""

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core.serving.hosts import Host


def plan_of(name, facts, card, driver=580, *, gpus=1, arguments=(), adapters=()):
    given = spec_from_json({"kind": "service", "command": ["sh"], "gpus": gpus})
    order = ModelOrder(Part(name, f"hf://{name}@{'a' * 40}", facts), adapters, None, arguments, given, is_sized=True)
    return plan_for(order, [Host(driver, card, glibc="2.36").node(x64="")])


def backend_of(job):
    """Return the attention backend that a job's command names, or an empty string."""
    command = job["command"]
    return command[command.index("--attention-backend") + 1] if "--attention-backend" in command else ""
