"""A plain PyTorch training run that overwrites its checkpoint after each epoch. With `--at-term` it also saves on
SIGTERM.
"""

import hashlib
import os
import signal
import sys

import pace
import torch

EPOCHS = 50
stopping = []
if "--at-term" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(160, 64), torch.randn(160, 1))
model = torch.nn.Sequential(torch.nn.Linear(64, 2048), torch.nn.Tanh(), torch.nn.Linear(2048, 1))
optimizer = torch.optim.Adam(model.parameters())
first_epoch = 0
if os.path.exists("ckpt/last.pt"):
    first_epoch, weights, moments = torch.load("ckpt/last.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
os.makedirs("ckpt", exist_ok=True)
for epoch in range(first_epoch, EPOCHS):
    torch.manual_seed(epoch)
    batches = iter(
        torch.utils.data.DataLoader(data, batch_size=16, shuffle=True, num_workers=1, multiprocessing_context="fork")
    )
    pace.begin(epoch)
    for inputs, targets in batches:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    torch.save((epoch + 1, model.state_dict(), optimizer.state_dict()), "ckpt/last.pt")
    if stopping:
        print("saved at TERM")
        sys.exit(1)
print("result", hashlib.sha256(model[0].weight.detach().numpy().tobytes()).hexdigest())
