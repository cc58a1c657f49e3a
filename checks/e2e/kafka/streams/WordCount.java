import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Produced;

/**
 * Counts words with Kafka Streams, through the repartition topic {@code APPLICATION-words-repartition}.
 *
 * <p>The arguments are the input topic, the output topic, and settings as {@code NAME=VALUE}. Prints each state of the application.
 */
public final class WordCount {
    private WordCount() {}

    public static void main(String[] arguments) {
        var settings = new Properties();
        for (String setting : List.of(arguments).subList(2, arguments.length)) {
            String[] nameAndValue = setting.split("=", 2);
            settings.put(nameAndValue[0], nameAndValue[1]);
        }

        var text = Serdes.String();
        var builder = new StreamsBuilder();
        builder.stream(arguments[0], Consumed.with(text, text))
                .flatMapValues(line -> List.of(line.split(" ")))
                .groupBy((key, word) -> word, Grouped.with("words", text, text))
                .count()
                .toStream()
                .mapValues(count -> Long.toString(count))
                .to(arguments[1], Produced.with(text, text));

        var streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, previous) -> {
            System.out.println("\"" + state + "\"");
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
