// Publishes numbers over TLS and consumes them, while nodes fail. See docs/clients/spring.md.

import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.springframework.amqp.AmqpException;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory.ConfirmType;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;

public class Numbers {
    public static void main(String[] args) throws Exception {
        if (args.length != 2) {
            System.err.println("Usage: Numbers.java CA_FILE HOST:PORT,...");
            System.exit(1);
        }
        var factory = connect(Path.of(args[0]), args[1]);
        new RabbitAdmin(factory).declareQueue(new Queue("numbers"));
        consume(factory);
        var template = new RabbitTemplate(factory);
        template.setMandatory(true);
        for (var number = 1; ; number++) {
            publish(template, String.valueOf(number));
            System.out.println("Confirmed " + number);
            Thread.sleep(200);
        }
    }

    static CachingConnectionFactory connect(Path caFile, String nodes) throws Exception {
        var factory = new CachingConnectionFactory();
        factory.getRabbitConnectionFactory().useSslProtocol(trusting(caFile));
        factory.getRabbitConnectionFactory().enableHostnameVerification();
        factory.setAddresses(nodes);
        factory.setUsername("app");
        factory.setPassword(System.getenv("AMQP_PASSWORD"));
        factory.setRequestedHeartBeat(5);
        factory.setConnectionTimeout(5_000);
        factory.setPublisherConfirmType(ConfirmType.CORRELATED);
        factory.setPublisherReturns(true);
        return factory;
    }

    static void publish(RabbitTemplate template, String text) throws InterruptedException {
        while (true) {
            var sent = new CorrelationData();
            try {
                template.convertAndSend("", "numbers", text, sent);
                if (sent.getFuture().get(10, TimeUnit.SECONDS).ack() && sent.getReturned() == null) {
                    return;
                }
            } catch (AmqpException | ExecutionException | TimeoutException error) {
                System.out.println("Failed: " + error);
            }
            Thread.sleep(200);
        }
    }

    static void consume(CachingConnectionFactory factory) {
        var container = new SimpleMessageListenerContainer(factory);
        container.setQueueNames("numbers");
        container.setRecoveryInterval(500);
        container.setPossibleAuthenticationFailureFatal(false);
        container.setMessageListener(message ->
            System.out.println("Received " + new String(message.getBody(), StandardCharsets.UTF_8)));
        container.start();
    }

    /** A TLS context that trusts only the CAs in a PEM file. */
    static SSLContext trusting(Path caFile) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        try (var input = Files.newInputStream(caFile)) {
            for (var ca : CertificateFactory.getInstance("X.509").generateCertificates(input)) {
                store.setCertificateEntry("ca-" + store.size(), ca);
            }
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
