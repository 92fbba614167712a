"""The deterministic simulator: clusters of real nodes on simulated networks, disks and clocks.

    python -m tests.sim --seed 7            one run, with all faults derived from the seed
    python -m tests.sim --seeds 1000        many runs; same as make sim SEEDS=1000
    python -m tests.sim --script NAME       a scripted case; add --mutant NAME to inject that bug
    python -m tests.sim --mutation-score    the table of mutants and the invariants that detect them
    python -m tests.sim --record-seeds      update mutant_seeds.json, the seed that detects each mutant

Real: core.Node with all its roles and, in some runs, protocol.PeerSession and framing. Simulated: time (engine),
connections (network, wires), databases and journals (disk), the daemon around a node (host), task processes (processes)
and clients (clients). Faults are in faults, or scripted in scripted_cases. The properties that must hold under any
fault are in invariants.
"""
