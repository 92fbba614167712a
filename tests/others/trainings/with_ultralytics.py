"""ultralytics stores its absolute output directory in the checkpoint, and writes there when it resumes."""

from pathlib import Path

import pace
from PIL import Image
from ultralytics import YOLO

for split in ("train", "val"):
    for color in ("red", "blue"):
        directory = Path("colours", split, color)
        directory.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (32, 32), color).save(directory / "0.png")

last = Path("runs/train/weights/last.pt")
model = YOLO(last if last.exists() else "tiny-cls.yaml")
model.add_callback("on_train_epoch_start", lambda trainer: pace.begin(trainer.epoch))
if last.exists():
    model.train(resume=True)
else:
    runs = Path("runs").resolve()
    model.train(data="colours", project=runs, exist_ok=True, epochs=50, imgsz=32, batch=2, workers=0, plots=False)
