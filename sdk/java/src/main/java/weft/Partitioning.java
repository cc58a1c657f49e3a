package weft;

import com.dynatrace.hash4j.hashing.Hasher64;
import com.dynatrace.hash4j.hashing.Hashing;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import weft.v1.Partitioner;

/** Maps keys to partitions exactly as the nodes do. */
final class Partitioning {
  private static final Hasher64 XXH3 = Hashing.xxh3_64();
  private static final int MURMUR_SEED = 0x9747b28c;
  private static final int MURMUR_MULTIPLIER = 0x5bd1e995;

  private Partitioning() {}

  static int partition(Partitioner partitioner, byte[] key, int partitions) {
    if (partitioner == Partitioner.PARTITIONER_MURMUR2) {
      return (murmur2(key) & 0x7fffffff) % partitions;
    }
    return jump(XXH3.hashBytesToLong(key), partitions);
  }

  /** The jump consistent hash of Lamping and Veach (arXiv:1406.2294). */
  private static int jump(long hash, int partitions) {
    long state = hash;
    long partition = 0;
    long next = 0;
    while (next < partitions) {
      partition = next;
      state = state * 2862933555777941757L + 1;
      next = (long) ((partition + 1) * (0x1p31 / ((state >>> 33) + 1)));
    }
    return (int) partition;
  }

  static int murmur2(byte[] key) {
    ByteBuffer input = ByteBuffer.wrap(key).order(ByteOrder.LITTLE_ENDIAN);
    int hash = MURMUR_SEED ^ key.length;
    while (input.remaining() >= Integer.BYTES) {
      int word = input.getInt() * MURMUR_MULTIPLIER;
      hash = (hash * MURMUR_MULTIPLIER) ^ ((word ^ (word >>> 24)) * MURMUR_MULTIPLIER);
    }
    if (input.hasRemaining()) {
      for (int shift = 0; input.hasRemaining(); shift += Byte.SIZE) {
        hash ^= Byte.toUnsignedInt(input.get()) << shift;
      }
      hash *= MURMUR_MULTIPLIER;
    }
    hash = (hash ^ (hash >>> 13)) * MURMUR_MULTIPLIER;
    return hash ^ (hash >>> 15);
  }
}
