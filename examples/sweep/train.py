"""Fits a line to noisy points by gradient descent: python3 train.py LEARNING_RATE SEED. It needs no packages."""

import json
import random
import sys
from pathlib import Path
from statistics import fmean

rate = float(sys.argv[1])
seed = int(sys.argv[2])
rng = random.Random(seed)
points = [(x / 50, 3 * x / 50 + rng.gauss(0, 0.1)) for x in range(50)]

slope = 0.0
for step in range(100):
    slope -= rate * fmean(2 * x * (slope * x - y) for x, y in points)
    loss = fmean((slope * x - y) ** 2 for x, y in points)
    print(f"step={step} loss={loss:.4f}")  # `taskd dashboard` plots these lines.

Path(f"model-{rate}-{seed}.txt").write_text(f"{slope}\n")
print(json.dumps({"loss": round(loss, 4)}))  # The last line becomes a row of `taskd results`.
