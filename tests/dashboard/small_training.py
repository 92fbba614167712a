"""Trains a small neural network on two spirals, slowly: small_training.py LEARNING_RATE SEED. It needs no packages."""

import json
import math
import random
import sys
import time
from pathlib import Path
from statistics import fmean

HIDDEN = 16
Sample = tuple[float, float, int]


def draw_sample(label: int) -> Sample:
    turn = random.uniform(0.5, 5.5)
    angle = turn + math.pi * label
    return random.gauss(turn * math.cos(angle) / 3, 0.2), random.gauss(turn * math.sin(angle) / 3, 0.2), label


def train_step(units: list[list[float]], sample: Sample, rate: float) -> float:
    """Take one gradient descent step and return the loss before it."""
    x, y, label = sample
    hidden = [math.tanh(unit[0] * x + unit[1] * y + unit[2]) for unit in units]
    probability = (1 + math.tanh(sum(unit[3] * value for unit, value in zip(units, hidden, strict=True)) / 2)) / 2
    for unit, value in zip(units, hidden, strict=True):
        slope = unit[3] * (1 - value**2)
        for index, factor in enumerate((slope * x, slope * y, slope, value)):
            unit[index] -= rate * (probability - label) * factor
    return -math.log(max(1e-9, probability if label else 1 - probability))


def main() -> None:
    random.seed(sys.argv[2])
    samples = [draw_sample(number % 2) for number in range(800)]
    units = [[random.gauss(0, 0.5) for _ in range(4)] for _ in range(HIDDEN)]
    for epoch in range(1, 1000):
        loss = fmean(train_step(units, sample, float(sys.argv[1])) for sample in random.sample(samples[:400], 400))
        losses = [train_step(units, sample, 0) for sample in samples[400:]]
        accuracy = fmean(each < math.log(2) for each in losses)
        print(f"epoch {epoch}  loss={loss:.4f}  val_loss={fmean(losses):.4f}  val_acc={accuracy:.3f}")
        Path("model.json").write_text(json.dumps(units))
        time.sleep(0.3)


if __name__ == "__main__":
    main()
