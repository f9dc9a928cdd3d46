import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

public class Start {
    public static void main(String[] arguments) throws Exception {
        try (var kafka = new KafkaContainer(DockerImageName.parse("klamm-kafka:0.4.0").asCompatibleSubstituteFor("apache/kafka"))) {
            kafka.start();
            System.out.println(kafka.getBootstrapServers());
            System.in.read();
        }
    }
}
