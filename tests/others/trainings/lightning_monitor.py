"""A training run that crashes once after its best epoch. Lightning loses track of that epoch if its real path
changes.
"""

import os
from pathlib import Path

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        if self.current_epoch == 5 and not Path("crashed").exists():
            Path("crashed").touch()
            os._exit(1)
        self.log("score", float((self.current_epoch - 2) ** 2), on_step=False, on_epoch=True)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


best = lightning.pytorch.callbacks.ModelCheckpoint("best", filename="{epoch}", monitor="score")
last = lightning.pytorch.callbacks.ModelCheckpoint("last", save_last=True, enable_version_counter=False)
trainer = lightning.Trainer(max_epochs=8, callbacks=[best, last], logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(2, 1)), ckpt_path="last")
Path("best.txt").write_text(Path(best.best_model_path).name)
