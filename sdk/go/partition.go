package weft

import (
	"encoding/binary"

	"github.com/zeebo/xxh3"

	"weft.local/weft/weftv1"
)

// keyHash holds a key's hash for each partitioner, because an event can be queued before its topic is known.
type keyHash struct {
	xxh3    uint64
	murmur2 uint32
}

func hashKey(key []byte) keyHash { return keyHash{xxh3: xxh3.Hash(key), murmur2: murmur2(key)} }

func (h keyHash) partition(topic *weftv1.Topic) int {
	if topic.Partitioner == weftv1.Partitioner_PARTITIONER_MURMUR2 {
		return int((h.murmur2 & 0x7fffffff) % topic.Partitions)
	}
	return jumpHash(h.xxh3, int64(topic.Partitions))
}

// jumpHash is the jump consistent hash of Lamping and Veach (arXiv:1406.2294).
func jumpHash(state uint64, buckets int64) int {
	var bucket int64
	for {
		state = state*2862933555777941757 + 1
		next := int64(float64(bucket+1) * (float64(1<<31) / float64(state>>33+1)))
		if next >= buckets {
			return int(bucket)
		}
		bucket = next
	}
}

// murmur2 is the 32-bit MurmurHash2 with Kafka's seed.
func murmur2(key []byte) uint32 {
	const multiplier = 0x5bd1e995
	hash := 0x9747b28c ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * multiplier
		hash = hash*multiplier ^ (word^word>>24)*multiplier
	}
	if len(key) > 0 {
		var tail [4]byte
		copy(tail[:], key)
		hash = (hash ^ binary.LittleEndian.Uint32(tail[:])) * multiplier
	}
	hash = (hash ^ hash>>13) * multiplier
	return hash ^ hash>>15
}
