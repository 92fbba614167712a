"""Prints how far with_ultralytics.py trained its models. The weights themselves depend on when it was interrupted."""

import torch

last = torch.load("runs/train/weights/last.pt", weights_only=False)
best = torch.load("runs/train/weights/best.pt", weights_only=False)
print("last epoch:", last["train_results"]["epoch"][-1])
print("finished:", last["optimizer"] is None, best["optimizer"] is None)
