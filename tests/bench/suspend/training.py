"""training.py [graphs|torchrun]: train deterministically, and print a digest of the weights.

It trains on until a line `STEPS` arrives, and ends after that many steps. With the line `0`, it ends at once.
"""

import hashlib
import itertools
import json
import os
import select
import sys

import torch

os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
torch.manual_seed(0)
torch.use_deterministic_algorithms(True)
layers = [each for _ in range(4) for each in (torch.nn.Linear(4096, 4096), torch.nn.GELU(), torch.nn.Dropout(0.1))]
network = model = torch.nn.Sequential(*layers).cuda()
if "torchrun" in sys.argv:
    torch.distributed.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(network)
if "graphs" in sys.argv:
    model = torch.cuda.make_graphed_callables(network, (torch.zeros(512, 4096, device="cuda"),))
optimizer = torch.optim.AdamW(network.parameters(), 1e-4)
data = torch.randn(8, 512, 4096)
loader = torch.utils.data.DataLoader(data, None, shuffle=True, num_workers=2, pin_memory=True, persistent_workers=True)

steps_max = None
for step, batch in enumerate(itertools.chain.from_iterable(itertools.repeat(loader)), 1):
    batch = batch.cuda(non_blocking=True)
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    if step == 1:
        print(json.dumps({"pid": os.getpid()}), flush=True)
    if steps_max is None and select.select([sys.stdin], [], [], 0)[0]:
        steps_max = int(sys.stdin.readline())
    if steps_max is not None and step >= steps_max:
        break
weights = b"".join(each.detach().cpu().numpy().tobytes() for each in network.parameters())
print(json.dumps({"steps": step, "digest": hashlib.sha256(weights).hexdigest()}), flush=True)
