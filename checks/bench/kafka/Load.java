// The bulk benchmark with Kafka's own producer. One process serves all runs, so that the JIT compiles its code only once.
//
// Arguments: bootstrap servers, partitions per topic, number of keys. Each line of stdin describes a run: topic, sync flag, event
// bytes, batch bytes, milliseconds. Once all events are acknowledged, the program prints "published" and their number.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class Load {
    public static void main(String[] args) throws Exception {
        var keys = new byte[Integer.parseInt(args[2])][];
        Arrays.setAll(keys, key -> ("key-" + key).getBytes());
        var producers = new HashMap<String, KafkaProducer<byte[], byte[]>>();
        var lines = new BufferedReader(new InputStreamReader(System.in));
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", args[0]))) {
            // Wait until all three brokers have joined.
            while (admin.describeCluster().nodes().get().size() < 3) Thread.sleep(100);
            for (String line; (line = lines.readLine()) != null; ) {
                var race = line.split(" ");
                if (!producers.containsKey(race[0])) {
                    var topic = new NewTopic(race[0], Integer.parseInt(args[1]), (short) 3);
                    if (Boolean.parseBoolean(race[1])) topic.configs(Map.of("flush.messages", "1"));
                    admin.createTopics(List.of(topic)).all().get();
                    producers.put(race[0], producer(args[0], race[3]));
                }
                var data = "x".repeat(Integer.parseInt(race[2])).getBytes();
                System.out.println("published " + publish(producers.get(race[0]), race[0], keys, data, Long.parseLong(race[4])));
            }
        }
    }

    static KafkaProducer<byte[], byte[]> producer(String brokers, String batchBytes) {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "acks", "all", "batch.size", batchBytes, "linger.ms", "5");
        return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static long publish(KafkaProducer<byte[], byte[]> producer, String topic, byte[][] keys, byte[] data, long millis) throws Exception {
        var failure = new AtomicReference<Exception>();
        Callback receipt = (stored, error) -> {
            if (error != null) failure.set(error);
        };
        long count = 0;
        for (long end = System.nanoTime() + millis * 1_000_000; System.nanoTime() < end; ) {
            for (int turn = 0; turn < 100; turn++) {
                producer.send(new ProducerRecord<>(topic, keys[(int) (count++ % keys.length)], data), receipt);
            }
        }
        producer.flush();
        // Wrapped, because Java's source launcher cannot print an exception from another thread.
        if (failure.get() != null) throw new IllegalStateException("a publish failed", failure.get());
        return count;
    }
}
