// A share consumer that fails the first attempt of every third record. It prints one line for each delivery, and one for
// each acknowledgement that the broker has confirmed: the event, the value, the attempt, and the time of the poll.
// The arguments are the brokers, and optionally a file with further properties.

import java.io.FileReader;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringDeserializer;

public class RetryingWorker {
    public static void main(String[] arguments) throws IOException {
        var settings = new Properties();
        if (arguments.length > 1) settings.load(new FileReader(arguments[1]));
        settings.putAll(Map.of("bootstrap.servers", arguments[0], "group.id", "workers",
                "share.acknowledgement.mode", "explicit", "request.timeout.ms", 5000));
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("jobs"));
            while (true) {
                var records = consumer.poll(Duration.ofMillis(200));
                long now = System.currentTimeMillis();
                for (var record : records) {
                    consumer.acknowledge(record, fails(record) ? AcknowledgeType.RELEASE : AcknowledgeType.ACCEPT);
                    print(fails(record) ? "failed" : "done", record, now);
                }

                try {
                    consumer.commitSync(Duration.ofSeconds(5)).forEach((partition, failure) -> {
                        for (var record : records)
                            if (failure.isEmpty() && record.partition() == partition.partition())
                                print(fails(record) ? "released" : "accepted", record, now);
                    });
                } catch (TimeoutException error) {
                    // A paused broker confirms nothing, so these records may come again.
                    System.err.println(error);
                }
            }
        }
    }

    static boolean fails(ConsumerRecord<String, String> record) {
        return record.offset() % 3 == 0 && record.deliveryCount().get() == 1;
    }

    static void print(String event, ConsumerRecord<String, String> record, long now) {
        System.out.println("event " + event + " " + record.value() + " " + record.deliveryCount().get() + " " + now);
    }
}
