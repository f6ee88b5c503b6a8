"""fail.py memory|assertion: make one of the two mistakes that most often end a training."""

import sys

import torch

if sys.argv[1] == "memory":
    too_large = torch.empty(2 * torch.cuda.mem_get_info()[1], dtype=torch.uint8, device="cuda")
else:
    embedding = torch.nn.Embedding(10, 4).cuda()
    print(embedding(torch.tensor([10], device="cuda")).sum().item())
