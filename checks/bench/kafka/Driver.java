// Runs Kafka's performance tools and admin client for `bench kafka`. All runs share one JVM, so that the client's code is compiled
// once and is equally fast for every system.
//
// Each line of standard input is a command, the bootstrap servers, a topic and further arguments. The program prints "done" and the
// command's result when it has finished, and exits if it fails.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.InvalidReplicationFactorException;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.tools.ConsumerPerformance;
import org.apache.kafka.tools.ProducerPerformance;

public class Driver {
    static final short REPLICAS = 3;

    public static void main(String[] args) throws Exception {
        var lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = lines.readLine()) != null; ) {
            var words = line.split(" ");
            var servers = words[1];
            var topic = words[2];
            var result = "";
            switch (words[0]) {
                case "create" -> create(servers, topic, Integer.parseInt(words[3]), Boolean.parseBoolean(words[4]));
                case "delete" -> delete(servers, topic);
                case "produce" -> ProducerPerformance.main(new String[] {
                    "--topic", topic, "--num-records", words[3], "--record-size", words[4], "--throughput", "-1",
                    "--producer-props", "bootstrap.servers=" + servers, "acks=all"});
                case "produce-singly" -> ProducerPerformance.main(new String[] {
                    "--topic", topic, "--num-records", words[3], "--record-size", words[4], "--throughput", "-1",
                    "--producer-props", "bootstrap.servers=" + servers, "acks=all", "batch.size=0", "linger.ms=0",
                    "buffer.memory=1000000"});
                case "pace" -> ProducerPerformance.main(new String[] {
                    "--topic", topic, "--num-records", words[3], "--record-size", words[4], "--throughput", words[5],
                    "--producer-props", "bootstrap.servers=" + servers, "acks=all"});
                case "transact" -> ProducerPerformance.main(new String[] {
                    "--topic", topic, "--num-records", words[3], "--record-size", words[4], "--throughput", "-1",
                    "--transactional-id", topic, "--transaction-duration-ms", "100",
                    "--producer-props", "bootstrap.servers=" + servers, "acks=all"});
                case "consume" -> ConsumerPerformance.main(new String[] {
                    "--bootstrap-server", servers, "--topic", topic, "--messages", words[3], "--timeout", "60000"});
                case "logs" -> result = produceLogs(servers, topic, Integer.parseInt(words[3]), Integer.parseInt(words[4]));
                case "read" -> result = readInRack(servers, topic, Integer.parseInt(words[3]), words[4]);
                case "kill" -> result = killLeader(servers, topic, words[3].split(","));
                default -> throw new IllegalArgumentException("unknown command " + words[0]);
            }
            System.out.println("done " + result);
        }
    }

    // Creates a topic once all brokers are up, and waits until its leaders serve it.
    static void create(String servers, String name, int partitions, boolean fsync) throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", servers))) {
            while (admin.describeCluster().nodes().get().size() < REPLICAS) Thread.sleep(100);
            var topic = new NewTopic(name, partitions, REPLICAS);
            if (fsync) topic.configs(Map.of("flush.messages", "1"));
            retry(() -> admin.createTopics(List.of(topic)).all().get());
            for (int index = 0; index < partitions; index++) {
                var partition = new TopicPartition(name, index);
                retry(() -> admin.listOffsets(Map.of(partition, OffsetSpec.latest())).all().get());
            }
        }
    }

    static void delete(String servers, String topic) throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", servers))) {
            admin.deleteTopics(List.of(topic)).all().get();
        }
    }

    // Sends SIGKILL to the leader of partition 0. Returns its position among the servers, and the milliseconds until a producer with
    // default settings has its next acknowledgement. The process IDs are in the order of the servers.
    static String killLeader(String servers, String topic, String[] pids) throws Exception {
        var settings = Map.<String, Object>of("bootstrap.servers", servers);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            var record = new ProducerRecord<String, String>(topic, 0, null, "value");
            for (int count = 0; count < 100; count++) producer.send(record).get();
            var partition = producer.partitionsFor(topic).stream().filter(info -> info.partition() == 0).findAny();
            var leader = partition.orElseThrow().leader();
            int position = List.of(servers.split(",")).indexOf(leader.host() + ":" + leader.port());
            var process = ProcessHandle.of(Long.parseLong(pids[position])).orElseThrow();

            long start = System.nanoTime();
            process.destroyForcibly();
            producer.send(record).get();
            return position + " " + (System.nanoTime() - start) / 1e6;
        }
    }

    // Produces the same JSON log lines each time, with zstd and up to `keys` keys, in batches of 500. Returns the bytes of one replica.
    static String produceLogs(String servers, String topic, int records, int keys) throws Exception {
        var settings = Map.<String, Object>of(
            "bootstrap.servers", servers, "compression.type", "zstd", "linger.ms", 60_000, "batch.size", 1 << 18);
        var random = new Random(1);
        long start = System.currentTimeMillis() - records;
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int index = 0; index < records; index++) {
                var line = "{\"time\":" + (start + index) + ",\"level\":\"INFO\",\"service\":\"checkout\",\"host\":\"web-"
                    + random.nextInt(20) + "\",\"path\":\"/api/orders/" + random.nextInt(1_000_000) + "\",\"ms\":"
                    + random.nextInt(900) + ",\"message\":\"request completed\"}";
                var key = keys == 0 ? null : "key-" + random.nextInt(keys);
                producer.send(new ProducerRecord<>(topic, 0, start + index, key, line));
                if (index % 500 == 499) producer.flush();
            }
        }
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", servers))) {
            var brokers = admin.describeCluster().nodes().get().stream().map(node -> node.id()).toList();
            long bytes = 0;
            for (var directories : admin.describeLogDirs(brokers).allDescriptions().get().values()) {
                for (var directory : directories.values()) {
                    var replica = directory.replicaInfos().get(new TopicPartition(topic, 0));
                    if (replica != null) bytes = Math.max(bytes, replica.size());
                }
            }
            return Long.toString(bytes);
        }
    }

    // Reads a topic with `client.rack`. Returns the bytes received from all brokers, and those from brokers in other racks.
    static String readInRack(String servers, String topic, int records, String rack) throws Exception {
        var settings = Map.<String, Object>of("bootstrap.servers", servers, "client.rack", rack, "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            var partitions = consumer.partitionsFor(topic);
            consumer.assign(partitions.stream().map(info -> new TopicPartition(topic, info.partition())).toList());
            for (int count = 0; count < records; ) count += consumer.poll(Duration.ofSeconds(1)).count();

            var replicas = List.of(partitions.get(0).replicas());
            var near = replicas.stream().filter(node -> rack.equals(node.rack())).map(node -> "node-" + node.id()).toList();
            long all = 0;
            long far = 0;
            for (var metric : consumer.metrics().values()) {
                var node = metric.metricName().tags().get("node-id");
                if (node == null || !metric.metricName().name().equals("incoming-byte-total")) continue;
                long bytes = ((Number) metric.metricValue()).longValue();
                all += bytes;
                if (!near.contains(node)) far += bytes;
            }
            return all + " " + far;
        }
    }

    interface AdminCall {
        void run() throws Exception;
    }

    // Repeats a call while brokers have yet to learn of each other or of a topic.
    static void retry(AdminCall call) throws Exception {
        for (int attempt = 1; ; attempt++) {
            try {
                call.run();
                return;
            } catch (ExecutionException error) {
                var cause = error.getCause();
                boolean isTransient = cause instanceof RetriableException || cause instanceof InvalidReplicationFactorException;
                if (!isTransient || attempt == 300) throw error;
                Thread.sleep(100);
            }
        }
    }
}
