"""Generates malicious frames by structurally mutating real messages of every kind."""

from random import Random
from typing import Any

import msgspec

from taskd.protocol import messages as msg
from taskd.protocol.frames import encode
from tests.support.message_samples import ONE_OF_EACH

NUMBERS = (
    0, 1, -1, 2, 127, 128, 255, 256, 1 << 16, 1 << 20, (1 << 31) - 1, 1 << 32, (1 << 47), (1 << 48) - 1, 1 << 48,
    (1 << 63) - 1, 1 << 63, (1 << 64) - 1, -(1 << 63),
)  # fmt: skip
FLOATS = (0.0, -0.0, 1e308, -1e308, float("inf"), float("-inf"), float("nan"), 5e-324, 1.7e9)
TEXTS = ("", "x", "\x00", "\u202e", "x" * 255, "x" * 256, "../" * 20, "\ud83d".encode("utf-16", "surrogatepass").hex())
BYTES = (b"", b"\x00", bytes(15), bytes(16), bytes(17), b"\xff" * 16, b"\xc1", b"\x93\xc4", bytes(3000))


class Mutator:
    """A seeded generator of mutated messages.

    `dictionary` holds values that are meaningful to the receiver: terms, IDs and keys in use. With `is_gentle`,
    mutations are small, so that most messages still decode.
    """

    def __init__(
        self, random: Random, samples: tuple[msg.Message, ...] = ONE_OF_EACH, *, is_gentle: bool = False
    ) -> None:
        self.random = random
        self.dictionary: list[Any] = []
        self._is_gentle = is_gentle
        self._trees = [msgspec.msgpack.decode(encode(message)[4:]) for message in samples]

    def message(self) -> Any:
        """Return a mutated message as a tree: a list of a name and fields, usually well formed."""
        random = self.random
        tree = _copy(random.choice(self._trees))
        for _ in range(random.choice((1, 1, 2, 3, 4) if self._is_gentle else (0, 1, 1, 1, 2, 2, 3, 8))):
            tree = self._mutate(tree)
        return tree

    def frame(self) -> bytes:
        """Return an encoded frame, occasionally corrupted at the byte level too."""
        random = self.random
        body = bytearray(msgspec.msgpack.encode(self.message()))
        size = len(body)
        if not self._is_gentle and random.random() < 0.15:
            for _ in range(random.randint(1, 4)):
                self._corrupt_bytes(body)
            size = len(body)
        if not self._is_gentle and random.random() < 0.03:
            size = random.choice((0, 1, size + 1, max(size - 1, 0), 16 << 20, (16 << 20) + 1, (1 << 32) - 1))
        return size.to_bytes(4, "big") + bytes(body)

    def _corrupt_bytes(self, body: bytearray) -> None:
        random = self.random
        index = random.randrange(len(body) + 1)
        kind = random.randrange(4)
        if kind == 0 and body:
            body[index % len(body)] ^= 1 << random.randrange(8)
        elif kind == 1:
            body[index:index] = random.randbytes(random.randint(1, 6))
        elif kind == 2:
            del body[index : index + random.randint(1, 8)]
        else:
            body[index:index] = random.choice((b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\x91" * 600))

    def _mutate(self, tree: Any) -> Any:
        """Mutate one random node of `tree` in place and return the tree."""
        random = self.random
        path: list[tuple[list[Any], int]] = []
        node = tree
        while isinstance(node, list) and node and (len(path) < 1 or random.random() < 0.75):
            index = random.randrange(len(node))
            path.append((node, index))
            node = node[index]
        if not path:
            return tree
        parent, index = path[-1]
        if index == 0 and len(path) == 1 and self._is_gentle:
            return tree
        kind = random.randrange(60 if self._is_gentle else 8)
        if kind <= 3 or kind >= 8:
            parent[index] = self._similar_value(parent[index])
        elif kind == 4:
            parent.insert(index, _copy(parent[index]))
        elif kind == 5:
            del parent[index]
        elif kind == 6:
            parent[index] = self._random_subtree()
        else:
            parent[index] = [_copy(parent[index])] * random.choice((0, 1, 2, 50))
        return tree

    def _similar_value(self, value: Any) -> Any:
        """Return another value of the same type, possibly from the dictionary."""
        random = self.random
        if self.dictionary and random.random() < 0.6:
            candidates = [
                word
                for word in random.sample(self.dictionary, min(8, len(self.dictionary)))
                if type(word) is type(value)
            ]
            if isinstance(value, list):
                candidates = [word for word in candidates if len(word) == len(value)]
            if candidates:
                return _copy(candidates[0])
        if isinstance(value, bool) or value is None:
            return random.choice((True, False, None, 0))
        if isinstance(value, int):
            number = random.choice((random.choice(NUMBERS), value + 1, value - 1))
            return max(-(1 << 63), min(number, (1 << 64) - 1))
        if isinstance(value, float):
            return random.choice(FLOATS)
        if isinstance(value, str):
            return random.choice(TEXTS)
        if isinstance(value, bytes):
            return random.choice(BYTES)
        return [] if self._is_gentle else self._random_subtree()

    def _random_subtree(self) -> Any:
        """Return a subtree of a random sample message, or a value of arbitrary type."""
        random = self.random
        if random.random() < 0.3:
            return random.choice((*NUMBERS[:8], *TEXTS[:3], None, [], {}, {"a": 1}, b"x", 1.5, [[[]]]))
        node = random.choice(self._trees)
        while isinstance(node, list) and node and random.random() < 0.8:
            node = random.choice(node)
        return _copy(node)


def _copy(tree: Any) -> Any:
    return [_copy(item) for item in tree] if isinstance(tree, list) else tree
