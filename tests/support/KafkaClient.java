// Runs one command per line of standard input, and prints its result. Unlike Kafka's console tools,
// it can use transactions, and needs only one JVM. See kafka.py for the commands.

import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

public class KafkaClient {
    private final Map<String, Object> config;
    private final Admin admin;
    private final Producer<String, String> producer;

    KafkaClient(String address) {
        config = Map.of(
            "bootstrap.servers", address,
            "key.serializer", StringSerializer.class,
            "value.serializer", StringSerializer.class,
            "key.deserializer", StringDeserializer.class,
            "value.deserializer", StringDeserializer.class);
        admin = Admin.create(config);
        producer = new KafkaProducer<>(config);
    }

    public static void main(String[] arguments) throws Exception {
        var client = new KafkaClient(arguments[0]);
        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            var fields = new ArrayDeque<>(List.of(input.nextLine().split("\t")));
            var command = fields.pop();
            var topic = fields.pop();
            var number = Integer.parseInt(fields.pop());
            var partition = new TopicPartition(topic, number);
            long result = 0;
            switch (command) {
                case "create" -> client.create(topic, number, fields);
                case "send" -> send(client.producer, partition, fields);
                case "commit" -> client.transact(partition, fields, true);
                case "abort" -> client.transact(partition, fields, false);
                case "truncate" -> client.truncate(partition);
                case "count" -> result = client.count(partition);
                case "join" -> client.joinAndLeave(topic, fields.pop());
                default -> throw new IllegalArgumentException(command);
            }
            System.out.println("result " + result);
        }
    }

    void create(String name, int partitions, Deque<String> pairs) throws Exception {
        var settings = new HashMap<String, String>();
        while (!pairs.isEmpty()) {
            settings.put(pairs.pop(), pairs.pop());
        }
        var topic = new NewTopic(name, partitions, (short) 1).configs(settings);
        admin.createTopics(List.of(topic)).all().get();
    }

    static void send(Producer<String, String> sender, TopicPartition target, Deque<String> messages)
            throws Exception {
        for (var message : messages) {
            sender.send(new ProducerRecord<>(target.topic(), target.partition(), message, message)).get();
        }
    }

    void transact(TopicPartition partition, Deque<String> messages, boolean commits) throws Exception {
        var settings = new HashMap<>(config);
        settings.put("transactional.id", "test");
        try (var sender = new KafkaProducer<String, String>(settings)) {
            sender.initTransactions();
            sender.beginTransaction();
            send(sender, partition, messages);
            if (commits) {
                sender.commitTransaction();
            } else {
                sender.abortTransaction();
            }
        }
    }

    void truncate(TopicPartition partition) throws Exception {
        admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(-1))).all().get();
    }

    void joinAndLeave(String topic, String group) {
        var settings = new HashMap<>(config);
        settings.put("group.id", group);
        settings.put("enable.auto.commit", false);
        try (var consumer = new KafkaConsumer<String, String>(settings)) {
            consumer.subscribe(List.of(topic));
            while (consumer.assignment().isEmpty()) {
                consumer.poll(Duration.ofMillis(100));
            }
        }
    }

    long count(TopicPartition partition) {
        try (var consumer = new KafkaConsumer<String, String>(config)) {
            consumer.assign(List.of(partition));
            consumer.seekToBeginning(List.of(partition));
            long end = consumer.endOffsets(List.of(partition)).get(partition);
            long count = 0;
            while (consumer.position(partition) < end) {
                count += consumer.poll(Duration.ofMillis(100)).count();
            }
            return count;
        }
    }
}
