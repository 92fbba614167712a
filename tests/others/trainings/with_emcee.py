"""emcee updates an HDF5 file in place at each step. The file also stores the RNG state."""

import emcee
import numpy as np
import pace

np.random.seed(0)
backend = emcee.backends.HDFBackend("chain.h5")
sampler = emcee.EnsembleSampler(8, 2, lambda x: -x @ x / 2, backend=backend)
start = backend.get_last_sample() if backend.iteration else np.random.randn(8, 2)
for _ in sampler.sample(start, iterations=300 - backend.iteration):
    pace.begin(backend.iteration)
np.save("samples.npy", backend.get_chain())
