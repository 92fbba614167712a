"""Installs, upgrades and removes taskd on other machines, with the user's own ssh. It runs only in the command line.

Each operation first looks at all machines (machine_facts.py), and then runs taskd's own commands on them. Each can
be repeated: they continue where an interruption or a failure has left a machine.
"""
