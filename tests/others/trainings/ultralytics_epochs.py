"""Prints how far the models of with_ultralytics.py were trained. Their weights depend on when it was interrupted."""

import torch

last = torch.load("runs/train/weights/last.pt", weights_only=False)
best = torch.load("runs/train/weights/best.pt", weights_only=False)
print("last epoch:", last["train_results"]["epoch"][-1])
print("finished:", last["optimizer"] is None, best["optimizer"] is None)
