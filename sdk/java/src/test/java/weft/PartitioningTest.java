package weft;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import weft.v1.Partitioner;

public class PartitioningTest {
  private static List<Integer> partitions(String key) {
    return Stream.of(1, 2, 8, 64, 1024)
        .map(count ->
            Partitioning.partition(Partitioner.PARTITIONER_WEFT, key.getBytes(UTF_8), count))
        .toList();
  }

  @Test
  public void matchesTheProtocolVectors() {
    assertEquals(List.of(0, 0, 0, 52, 241), partitions(""));
    assertEquals(List.of(0, 1, 1, 1, 397), partitions("N14228"));
    assertEquals(List.of(0, 1, 6, 29, 727), partitions("NA"));
  }

  @Test
  public void matchesKafkasMurmur2() {
    assertEquals(-973932308, Partitioning.murmur2("21".getBytes(UTF_8)));
    assertEquals(-790332482, Partitioning.murmur2("foobar".getBytes(UTF_8)));
    assertEquals(479470107, Partitioning.murmur2("abc".getBytes(UTF_8)));
    assertEquals(
        340, Partitioning.partition(Partitioner.PARTITIONER_MURMUR2, "21".getBytes(UTF_8), 1000));
  }
}
