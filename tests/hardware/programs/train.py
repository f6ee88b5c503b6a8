"""train.py [STEPS]: train a network that keeps a GPU busy, with data loader workers. Without STEPS, it never ends."""

import itertools
import sys
import time
from importlib import import_module

from news import tell

began = time.monotonic()
torch = import_module("torch")
import_seconds = time.monotonic() - began

free, total = torch.cuda.mem_get_info()
uuids = [f"GPU-{torch.cuda.get_device_properties(each).uuid}" for each in range(torch.cuda.device_count())]
name = torch.cuda.get_device_name()
tell("start", uuids=uuids, name=name, free_mib=free >> 20, total_mib=total >> 20, import_seconds=import_seconds)

torch.manual_seed(0)
layers = [torch.nn.Linear(16, 4096), torch.nn.GELU(), torch.nn.Linear(4096, 4096), torch.nn.GELU()]
model = torch.nn.Sequential(*layers, torch.nn.Linear(4096, 16)).cuda()
optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
# The workers are forked after CUDA has started, as in most trainings, and so inherit its device files.
loader = torch.utils.data.DataLoader(torch.randn(50, 4096, 16), None, num_workers=2, persistent_workers=True)
batches = itertools.chain.from_iterable(itertools.repeat(loader))

first_loss, told_at = None, 0
for batch in itertools.islice(batches, int(sys.argv[1]) if sys.argv[1:] else None):
    batch = batch.cuda()
    optimizer.zero_grad()
    loss = (model(batch) - batch).square().mean()
    loss.backward()
    optimizer.step()
    if first_loss is None:
        first_loss = loss.item()
    if time.monotonic() - told_at > 0.5:
        told_at = time.monotonic()
        tell("step")
tell("end", first_loss=round(first_loss, 4), last_loss=round(loss.item(), 4))
