import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Runs one job with Kafka's Java client. ../README.md describes the jobs. */
final class ClientJob {
    private static final Duration POLL_TIME = Duration.ofMillis(200);
    private static final int LOAD_INTERVAL_MS = 20;

    private final JsonNode job;
    private final String topic;

    ClientJob(JsonNode job) {
        this.job = job;
        this.topic = job.get("topic").asText();
    }

    void run() throws Exception {
        switch (job.get("action").asText()) {
            case "produce" -> produce();
            case "consume" -> consume();
            case "member" -> member();
            case "transact" -> transact();
            case "fence" -> fence();
            case "write" -> write();
            case "read" -> read();
            case "load" -> load();
            case "copy" -> copy();
            default -> throw new IllegalArgumentException("unknown action in " + job);
        }
    }

    private void produce() throws Exception {
        for (var batch : job.get("batches").properties()) {
            String codec = batch.getKey();
            try (var producer = producer(codec.equals("default") ? Map.of() : Map.of("compression.type", codec))) {
                List<Future<RecordMetadata>> pending = new ArrayList<>();
                for (JsonNode pair : batch.getValue()) {
                    pending.add(producer.send(new ProducerRecord<>(topic, bytes(pair.get(0)), bytes(pair.get(1)))));
                }
                for (var sent : pending) {
                    sent.get();
                }
            }
        }
    }

    private void consume() throws IOException {
        // Closing commits the offsets.
        try (var consumer = consumer(Map.of("group.id", job.get("group").asText(), "auto.offset.reset", "earliest"))) {
            consumer.subscribe(List.of(topic));
            int remaining = job.get("count").asInt();
            while (remaining > 0) {
                for (var record : consumer.poll(POLL_TIME)) {
                    System.out.println(text(record.key()) + " " + text(record.value()));
                    remaining--;
                }
            }
        }
    }

    /** Consumes a topic, or the topics that match a pattern, until the job's stop file exists. */
    private void member() throws IOException {
        var settings = new HashMap<>(Map.of("group.id", job.get("group").asText(), "auto.offset.reset", "earliest"));
        job.get("settings").properties().forEach(setting -> settings.put(setting.getKey(), setting.getValue().asText()));
        try (var consumer = consumer(settings)) {
            var listener = new ConsumerRebalanceListener() {
                @Override
                public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                    report("assigned", partitions.stream().map(TopicPartition::toString).toList());
                }

                @Override
                public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
                    report("revoked", partitions.stream().map(TopicPartition::toString).toList());
                }
            };
            if (topic.startsWith("^")) {
                consumer.subscribe(new SubscriptionPattern(topic), listener);
            } else {
                consumer.subscribe(List.of(topic), listener);
            }
            while (!Files.exists(Path.of(job.get("output").asText() + ".stop"))) {
                consumer.poll(POLL_TIME).forEach(record -> report("consumed", text(record.value())));
            }
        }
    }

    private static void report(String event, Object value) {
        System.out.println(JobServer.JSON.valueToTree(Map.of(event, value)).toString());
    }

    private void transact() throws Exception {
        try (var producer = producer(Map.of("transactional.id", topic));
                var consumer = consumer(Map.of("group.id", topic))) {
            producer.initTransactions();
            for (String value : List.of("first", "aborted", "second", "aborted")) {
                var next = new OffsetAndMetadata(begin(producer, value).offset() + 1);
                producer.sendOffsetsToTransaction(Map.of(new TopicPartition(topic, 0), next), consumer.groupMetadata());
                if (value.equals("aborted")) {
                    producer.abortTransaction();
                } else {
                    producer.commitTransaction();
                }
            }
        }
    }

    private void fence() throws Exception {
        try (var expired = producer(Map.of("transactional.id", topic + ".expired", "transaction.timeout.ms", "2000"));
                var zombie = producer(Map.of("transactional.id", topic));
                var successor = producer(Map.of("transactional.id", topic));
                var consumer = consumer(Map.of("isolation.level", "read_committed"))) {
            zombie.initTransactions();
            begin(zombie, "zombie");
            expired.initTransactions();
            begin(expired, "expired");
            successor.initTransactions();
            begin(successor, "successor");
            successor.commitTransaction();

            // The committed record appears when the transaction before it has timed out.
            consumer.assign(List.of(new TopicPartition(topic, 0)));
            consumer.seekToBeginning(consumer.assignment());
            awaitRecord(consumer);
            for (var producer : List.of(zombie, expired)) {
                try {
                    producer.commitTransaction();
                    throw new IllegalStateException("a fenced producer has committed");
                } catch (KafkaException expected) {
                    System.out.println(expected);
                }
            }
        }
    }

    /** Polls until a record arrives. A poll returns early and empty after skipping an aborted record. */
    private static void awaitRecord(KafkaConsumer<byte[], byte[]> consumer) {
        for (int attempt = 0; attempt < 60; attempt++) {
            if (!consumer.poll(Duration.ofSeconds(1)).isEmpty()) {
                return;
            }
        }
        throw new IllegalStateException("no committed record has arrived");
    }

    /** Begins a transaction, and waits until its record is stored. */
    private RecordMetadata begin(KafkaProducer<byte[], byte[]> producer, String value) throws Exception {
        producer.beginTransaction();
        byte[] padded = (value + " ".repeat(job.path("padding").asInt())).getBytes(StandardCharsets.US_ASCII);
        try {
            return producer.send(new ProducerRecord<>(topic, "key".getBytes(StandardCharsets.US_ASCII), padded)).get();
        } catch (ExecutionException error) {
            // Closing would abort too, but the client then waits for its request timeout.
            producer.abortTransaction();
            throw error;
        }
    }

    /** Sends each record in its own batch, so that a rejected record does not affect the others. */
    private void write() throws IOException, InterruptedException {
        try (var producer = producer(Map.of())) {
            for (JsonNode fields : job.get("records")) {
                Long timestamp = fields.hasNonNull("timestamp") ? fields.get("timestamp").asLong() : null;
                var record = new ProducerRecord<>(topic, null, timestamp, bytes(fields.get("key")), bytes(fields.get("value")));
                for (JsonNode header : fields.get("headers")) {
                    record.headers().add(header.get(0).asText(), bytes(header.get(1)));
                }
                try {
                    System.out.println(receipt(producer.send(record).get()));
                } catch (ExecutionException error) {
                    System.out.println(failure(error.getCause()));
                }
            }
        }
    }

    private void read() throws IOException {
        try (var consumer = consumer(Map.of("isolation.level", "read_committed", "fetch.max.wait.ms", "50"))) {
            var partitions = consumer.partitionsFor(topic).stream().map(it -> new TopicPartition(topic, it.partition())).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            while (partitions.stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                consumer.poll(POLL_TIME).forEach(record -> System.out.println(describe(record)));
            }
        }
    }

    /** Sends increasing numbers until the JVM exits. */
    private void load() throws IOException, InterruptedException {
        try (var producer = producer(Map.of())) {
            for (long number = 0; ; number++) {
                String value = Long.toString(number);
                byte[] bytes = value.getBytes(StandardCharsets.US_ASCII);
                producer.send(new ProducerRecord<>(topic, bytes, bytes), (metadata, error) ->
                        System.out.println((error == null ? receipt(metadata) : failure(error)).put("value", value)));
                Thread.sleep(LOAD_INTERVAL_MS);
            }
        }
    }

    private void copy() throws IOException {
        String destination = job.get("destination").asText();
        var settings = Map.of("group.id", destination, "auto.offset.reset", "earliest",
                "enable.auto.commit", "false", "isolation.level", "read_committed");
        try (var producer = producer(Map.of("transactional.id", destination)); var consumer = consumer(settings)) {
            producer.initTransactions();
            consumer.subscribe(List.of(topic));
            while (true) {
                var records = consumer.poll(POLL_TIME);
                if (records.isEmpty()) {
                    continue;
                }
                producer.beginTransaction();
                try {
                    records.forEach(record -> producer.send(new ProducerRecord<>(destination, record.key(), record.value())));
                    producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                    producer.commitTransaction();
                } catch (KafkaException error) {
                    // After a fatal error, the abort throws too.
                    producer.abortTransaction();
                    records.partitions().forEach(it -> consumer.seek(it, records.records(it).get(0).offset()));
                }
            }
        }
    }

    private KafkaProducer<byte[], byte[]> producer(Map<String, String> settings) throws IOException {
        return new KafkaProducer<>(ConnectionSettings.of(job, settings), new ByteArraySerializer(), new ByteArraySerializer());
    }

    private KafkaConsumer<byte[], byte[]> consumer(Map<String, String> settings) throws IOException {
        var all = ConnectionSettings.of(job, settings);
        all.put("group.protocol", job.get("protocol").asText());
        return new KafkaConsumer<>(all, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    private static ObjectNode receipt(RecordMetadata metadata) {
        return JobServer.JSON.createObjectNode().put("partition", metadata.partition()).put("offset", metadata.offset());
    }

    private static ObjectNode failure(Throwable error) {
        return JobServer.JSON.createObjectNode().put("error", error.toString());
    }

    private static ObjectNode describe(ConsumerRecord<byte[], byte[]> record) {
        ObjectNode fields = JobServer.JSON.createObjectNode()
                .put("partition", record.partition())
                .put("offset", record.offset())
                .put("timestamp", record.timestamp())
                .put("key", text(record.key()))
                .put("value", text(record.value()));
        ArrayNode headers = fields.putArray("headers");
        record.headers().forEach(header -> headers.addArray().add(header.key()).add(text(header.value())));
        return fields;
    }

    private static byte[] bytes(JsonNode text) {
        return text.isNull() ? null : text.asText().getBytes(StandardCharsets.ISO_8859_1);
    }

    private static String text(byte[] bytes) {
        return bytes == null ? null : new String(bytes, StandardCharsets.ISO_8859_1);
    }
}
