"""Writes the GROMACS input files: 64 argon atoms in a box."""

from itertools import product
from pathlib import Path

atoms = [
    f"{number:5}AR      AR{number:5}{x:8.3f}{y:8.3f}{z:8.3f}"
    for number, (x, y, z) in enumerate(product((0.5, 1.0, 1.5, 2.0), repeat=3), 1)
]
Path("conf.gro").write_text("\n".join(["argon", "64", *atoms, "4 4 4", ""]))
Path("topol.top").write_text("""
[ defaults ]
1 2
[ atomtypes ]
AR 39.948 0 A 0.34 0.996
[ moleculetype ]
argon 1
[ atoms ]
1 AR 1 AR AR 1 0
[ system ]
argon
[ molecules ]
argon 64
""")
Path("grompp.mdp").write_text("""
nsteps = 6000
nstlist = 100
nstxout = 100
verlet-buffer-tolerance = -1
rlist = 1.3
gen-vel = yes
gen-seed = 1
""")
