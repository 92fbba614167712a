"""A training run that leaves checkpointing, logging and SIGTERM handling to Lightning."""

import hashlib

import lightning
import pace
import torch


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(64, 2048), torch.nn.Tanh(), torch.nn.Linear(2048, 1))

    def on_train_epoch_start(self):
        pace.begin(self.current_epoch)

    def training_step(self, batch):
        loss = torch.nn.functional.mse_loss(self.layers(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(160, 64), torch.randn(160, 1))
model = Regression()
trainer = lightning.Trainer(
    max_epochs=50,
    callbacks=lightning.pytorch.callbacks.ModelCheckpoint("ckpt", save_last=True, enable_version_counter=False),
    logger=lightning.pytorch.loggers.CSVLogger("ckpt", flush_logs_every_n_steps=1),
    log_every_n_steps=1,
    enable_progress_bar=False,
)
loader = torch.utils.data.DataLoader(
    data, batch_size=16, num_workers=1, multiprocessing_context="fork", persistent_workers=True
)
trainer.fit(model, loader, ckpt_path="last")
print("result", hashlib.sha256(model.layers[0].weight.detach().numpy().tobytes()).hexdigest())
