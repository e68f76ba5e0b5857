import com.rabbitmq.client.*;
import java.io.IOException;
import java.util.List;

/** Moves each job from `java.jobs` to `java.done`, with the client's automatic recovery. The arguments are the nodes' ports. */
public class Relay {
    public static void main(String[] ports) throws Exception {
        ConnectionFactory factory = new ConnectionFactory();
        factory.setRequestedHeartbeat(5);
        factory.setNetworkRecoveryInterval(1000);
        List<Address> all = java.util.Arrays.stream(ports).map(port -> new Address("127.0.0.1", Integer.parseInt(port))).toList();
        // The client shuffles its addresses, so it learns of the other nodes only once it is connected to the first.
        List<Address> known = new java.util.concurrent.CopyOnWriteArrayList<>(all.subList(0, 1));
        Channel channel = factory.newConnection((AddressResolver) () -> known).createChannel();
        known.addAll(all.subList(1, all.size()));

        channel.confirmSelect();
        channel.basicQos(5);
        channel.basicConsume("java.jobs", false, new DefaultConsumer(channel) {
            @Override
            public void handleDelivery(String consumer, Envelope envelope, AMQP.BasicProperties properties, byte[] body) {
                try {
                    channel.basicPublish("", "java.done", MessageProperties.PERSISTENT_BASIC, body);
                    if (channel.waitForConfirms()) {
                        channel.basicAck(envelope.getDeliveryTag(), false);
                    } else {
                        channel.basicNack(envelope.getDeliveryTag(), false, true);
                    }
                } catch (IOException | InterruptedException | ShutdownSignalException error) {
                    // The job is delivered again after the recovery.
                    System.err.println(error);
                }
            }
        });
        Thread.currentThread().join();
    }
}
