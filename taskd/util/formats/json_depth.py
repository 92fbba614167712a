"""Measures the nesting depth of JSON without decoding it.

A decoder's own limit cannot be relied on: it depends on the free stack space, so it differs between machines.
"""

from itertools import accumulate

_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # As signed bytes: one level down, one level up.
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'"[]{}')


def exceeds_depth(json: bytes, depth_max: int) -> bool:
    """Whether a JSON text has more than `depth_max` levels of lists and objects."""
    if len(json) <= depth_max or json.count(b"[") + json.count(b"{") <= depth_max:
        return False
    # Drop escapes, keep only quotes and brackets, and turn each bracket into +1 or -1.
    structure = json.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_DEPTH_CHANGES, _NOT_STRUCTURE)
    # Every second piece between quotes is the inside of a string.
    outside_strings = b"".join(structure.replace(b'""', b"").split(b'"')[::2])
    # The running sum is the depth.
    return max(accumulate(memoryview(outside_strings).cast("b")), default=0) > depth_max
