"""Trains with DistributedDataParallel."""

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from workload import BATCH, DEVICE, Classifier, dataset, save_replica

dist.init_process_group("gloo" if DEVICE == "cpu" else "nccl")
data, network = dataset(), Classifier().to(DEVICE)
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
sampler = DistributedSampler(data)
for epoch in range(2):
    sampler.set_epoch(epoch)
    for batch in DataLoader(data, BATCH, sampler=sampler):
        optimizer.zero_grad()
        loss = model(**{name: values.to(DEVICE) for name, values in batch.items()})["loss"]
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    schedule.step()
    dist.all_reduce(loss := loss.detach())
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss / dist.get_world_size():.3f}")
if dist.get_rank() == 0:
    torch.save(network.state_dict(), "model.pt")
dist.destroy_process_group()
save_replica(network)
