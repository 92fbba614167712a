"""A module from which pool_cases.py imports objects."""

UNSET = object()
OPTIONS = {}


def option(name):
    return OPTIONS.get(name, UNSET)


def set_option(name, value):
    OPTIONS[name] = value
