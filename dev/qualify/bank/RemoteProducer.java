// A transactional producer that takes one call from each line of its input, and prints "done" after it.
// The arguments are the brokers and the transactional ID. Any error ends the program.

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.HexFormat;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class RemoteProducer {
    public static void main(String[] arguments) throws IOException {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", arguments[0], "transactional.id", arguments[1], "retry.backoff.ms", 10);
        var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        producer.initTransactions();

        var hex = HexFormat.of();
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            switch (words[0]) {
                case "begin" -> producer.beginTransaction();
                case "send" -> producer.send(new ProducerRecord<>(
                        words[1], Integer.valueOf(words[2]), hex.parseHex(words[3]), hex.parseHex(words[4])));
                case "flush" -> producer.flush();
                case "commit" -> producer.commitTransaction();
                case "abort" -> producer.abortTransaction();
                default -> throw new IllegalArgumentException("unknown call: " + line);
            }
            System.out.println("done");
        }
    }
}
