"""Queries the kernel for the user at the other end of a local TCP connection."""

import os
import pwd
import struct
from errno import ENOENT
from socket import AF_INET, AF_NETLINK, IPPROTO_TCP, SOCK_RAW, inet_aton, socket

# From linux/netlink.h, sock_diag.h, inet_diag.h and tcp_states.h.
_SOCK_DIAG = 4
_BY_FAMILY = 20
_REQUEST = 1
_ESTABLISHED = 1
_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, sender
_ALL = 0xFFFFFFFF
# Offsets of these `inet_diag_msg` fields in a response. The inode follows the UID.
_STATE_OFFSET = 17
_USER_OFFSET = 80

Address = tuple[str, int]


def peer_uid(remote: Address, local: Address) -> int | None:
    """Return the UID of the process that connected from `remote` to `local`, both IPv4.

    Returns None if it has closed the connection. Raises OSError if the kernel does not support this query.
    """
    ports = struct.pack(">HH", remote[1], local[1])
    addresses = inet_aton(remote[0]).ljust(16, b"\0") + inet_aton(local[0]).ljust(16, b"\0")
    request = struct.pack("=BBBBI", AF_INET, IPPROTO_TCP, 0, 0, _ALL) + ports + addresses
    request += struct.pack("=III", 0, _ALL, _ALL)  # On any interface, with any cookie.
    with socket(AF_NETLINK, SOCK_RAW, _SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _BY_FAMILY, _REQUEST, 1, 0) + request)
        response = kernel.recv(8192)  # Does not block: the kernel responds within send().
    if _HEADER.unpack_from(response)[1] != _BY_FAMILY:
        (error,) = struct.unpack_from("=i", response, _HEADER.size)
        if -error == ENOENT:
            return None
        raise OSError(-error, os.strerror(-error))
    uid, inode = struct.unpack_from("=II", response, _USER_OFFSET)
    # A closed socket has no inode, and the kernel then reports root as its owner.
    if not inode or response[_STATE_OFFSET] != _ESTABLISHED:
        return None
    return int(uid)


def user_name(uid: int) -> str:
    """Return a user's name for use in messages."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
