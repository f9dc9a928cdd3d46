import { text } from "node:stream/consumers";
import { KafkaContainer } from "@testcontainers/kafka";

const kafka = await new KafkaContainer("klamm-kafka:8.0.0").withExposedPorts(9092).start();
console.log(`${kafka.getHost()}:${kafka.getMappedPort(9093)}`);
await text(process.stdin);
await kafka.stop();
