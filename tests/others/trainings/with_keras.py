"""Keras stores its backup separately from the result, and deletes it when training completes."""

import keras
import numpy as np
import pace

keras.utils.set_random_seed(0)
inputs = np.random.default_rng(0).normal(size=(16, 4))
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(8, "tanh"), keras.layers.Dense(1)])
model.compile("sgd", "mse")
callbacks = [
    keras.callbacks.BackupAndRestore("backup"),
    keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: pace.begin(epoch)),
]
model.fit(inputs, inputs.sum(axis=1), epochs=50, shuffle=False, verbose=2, callbacks=callbacks)
np.save("weights.npy", model.get_weights()[0])
