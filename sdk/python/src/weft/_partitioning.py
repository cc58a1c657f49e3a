"""The functions that map keys to partitions. See docs/reference/client-protocol.md."""

import struct

from xxhash import xxh3_64_intdigest

from .v1 import events_pb2

CACHED_KEYS_MAX = 4096
CACHED_KEY_BYTES_MAX = 128

_MASK_32 = 2**32 - 1
_MASK_64 = 2**64 - 1
_MURMUR_MULTIPLIER = 0x5BD1E995


def jump_hash(key_hash: int, partitions: int) -> int:
    """The jump consistent hash of Lamping and Veach (arXiv:1406.2294)."""
    partition = 0
    candidate = 0
    while candidate < partitions:
        partition = candidate
        key_hash = (key_hash * 2862933555777941757 + 1) & _MASK_64
        candidate = int((partition + 1) * (2147483648.0 / ((key_hash >> 33) + 1)))
    return partition


def murmur2(key: bytes) -> int:
    """The 32-bit MurmurHash2 with Kafka's seed, as an unsigned number."""
    state = 0x9747B28C ^ len(key)
    words = len(key) // 4
    for word in struct.unpack_from(f"<{words}I", key):
        mixed = word * _MURMUR_MULTIPLIER & _MASK_32
        mixed = (mixed ^ mixed >> 24) * _MURMUR_MULTIPLIER
        state = (state * _MURMUR_MULTIPLIER ^ mixed) & _MASK_32
    if tail := key[words * 4 :]:
        state = (state ^ int.from_bytes(tail, "little")) * _MURMUR_MULTIPLIER & _MASK_32
    state = (state ^ state >> 13) * _MURMUR_MULTIPLIER & _MASK_32
    return state ^ state >> 15


class Partitioner:
    """Selects the partitions of one topic's events."""

    def __init__(self, topic: events_pb2.Topic, first_keyless: int) -> None:
        self.partitions = topic.partitions
        self._uses_murmur2 = topic.partitioner == events_pb2.PARTITIONER_MURMUR2
        self._turn = first_keyless
        self._cache: dict[bytes, int] = {}

    def grow(self, partitions: int) -> None:
        """Uses the partitions that the topic has gained. A lower count comes from a node that is behind."""
        if partitions > self.partitions:
            self.partitions = partitions
            self._cache.clear()

    def partition(self, key: bytes) -> int:
        """Returns the partition of a key, or the next one in turn if the key is empty."""
        partition = self._cache.get(key)
        if partition is not None:
            return partition
        if not key:
            self._turn += 1
            return self._turn % self.partitions

        if self._uses_murmur2:
            partition = (murmur2(key) & 0x7FFFFFFF) % self.partitions
        else:
            partition = jump_hash(xxh3_64_intdigest(key), self.partitions)
        if len(key) <= CACHED_KEY_BYTES_MAX:
            if len(self._cache) >= CACHED_KEYS_MAX:
                self._cache.clear()
            self._cache[key] = partition
        return partition
