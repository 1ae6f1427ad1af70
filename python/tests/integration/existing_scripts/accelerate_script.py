"""Trains with Accelerate, accumulating the gradients of two batches."""

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from workload import BATCH, DEVICE, Classifier, dataset, save_replica

accelerator, network = Accelerator(cpu=DEVICE == "cpu", gradient_accumulation_steps=2), Classifier()
optimizer = torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.5)
model, optimizer, loader = accelerator.prepare(network, optimizer, DataLoader(dataset(), BATCH, shuffle=True))
for epoch in range(2):
    for batch in loader:
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
    accelerator.print(f"epoch {epoch}: loss {accelerator.gather(loss.detach()).mean():.3f}")
accelerator.wait_for_everyone()
accelerator.save(accelerator.unwrap_model(model).state_dict(), "model.pt")
save_replica(network)
