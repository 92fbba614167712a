"""Installs, upgrades and removes taskd on other machines using the user's ssh. Used only by the CLI.

Each operation first surveys all machines (machine_facts.py), and then runs taskd commands on them. Operations are
idempotent: rerunning one continues from where an interruption or failure left a machine.
"""
