import { createXXHash3, type IHasher } from "hash-wasm";

/** Maps a key to one of `partitions` partitions. */
export type PartitionFunction = (key: Uint8Array, partitions: number) => number;

let hasher: Promise<IHasher> | undefined;

/** Loads the partitioner `weft`: the jump consistent hash of XXH3-64. */
export async function loadWeftPartitioner(): Promise<PartitionFunction> {
    const xxh3 = await (hasher ??= createXXHash3());
    const digest = new Uint8Array(8);
    const view = new DataView(digest.buffer);
    return (key, partitions) => {
        if (partitions === 1) return 0;
        digest.set(xxh3.init().update(key).digest("binary"));
        return jump(view.getUint32(0), view.getUint32(4), partitions);
    };
}

/** The halves of 2862933555777941757, the multiplier of Lamping and Veach (arXiv:1406.2294). */
const MULTIPLIER_HIGH = 0x27bb2ee6;
const MULTIPLIER_LOW = 0x87b0b0fd;

/** Jump consistent hash. The 64-bit state is kept in two halves, because BigInt arithmetic allocates. */
function jump(hashHigh: number, hashLow: number, buckets: number): number {
    let high = hashHigh;
    let low = hashLow;
    let bucket = 0;
    for (let next = 0; next < buckets; next = Math.floor((bucket + 1) * (2 ** 31 / ((high >>> 1) + 1)))) {
        bucket = next;
        // Both partial products have at most 49 bits, so they are exact.
        const lower = (low & 0xffff) * MULTIPLIER_LOW + 1;
        const upper = (low >>> 16) * MULTIPLIER_LOW + Math.floor(lower / 0x10000);
        high = (Math.imul(high, MULTIPLIER_LOW) + Math.imul(low, MULTIPLIER_HIGH) + Math.floor(upper / 0x10000)) >>> 0;
        low = (Math.imul(low, MULTIPLIER_LOW) + 1) >>> 0;
    }
    return bucket;
}

const MURMUR_SEED = 0x9747b28c;
const MURMUR_MULTIPLIER = 0x5bd1e995;

/** MurmurHash2 with Kafka's seed, as a signed integer. */
export function murmur2(key: Uint8Array): number {
    const wholeWordBytes = key.length & ~3;
    let hash = MURMUR_SEED ^ key.length;
    for (let index = 0; index < wholeWordBytes; index += 4) {
        const word = Math.imul(littleEndianWord(key, index), MURMUR_MULTIPLIER);
        hash = Math.imul(hash, MURMUR_MULTIPLIER) ^ Math.imul(word ^ (word >>> 24), MURMUR_MULTIPLIER);
    }
    if (wholeWordBytes < key.length) hash = Math.imul(hash ^ littleEndianWord(key, wholeWordBytes), MURMUR_MULTIPLIER);
    hash = Math.imul(hash ^ (hash >>> 13), MURMUR_MULTIPLIER);
    return hash ^ (hash >>> 15);
}

/** Reads four bytes, padding with zeros past the end. */
function littleEndianWord(bytes: Uint8Array, at: number): number {
    return (bytes[at] ?? 0) | ((bytes[at + 1] ?? 0) << 8) | ((bytes[at + 2] ?? 0) << 16) | ((bytes[at + 3] ?? 0) << 24);
}

export const murmur2Partitioner: PartitionFunction = (key, partitions) => (murmur2(key) & 0x7fffffff) % partitions;
