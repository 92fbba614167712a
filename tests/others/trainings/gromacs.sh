# GROMACS writes a checkpoint as often as it can, and appends to its trajectory when it continues.
set -eo pipefail
if [ ! -e topol.tpr ]; then
    python argon.py
    gmx grompp
fi
{
    python -c 'import fcntl; fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 4096)'
    exec gmx mdrun -cpi -cpt 0 -reprod -nt 1 -v -stepout 1 2>&1
} | python pace_gromacs.py
