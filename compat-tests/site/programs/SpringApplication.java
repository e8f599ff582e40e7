import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.function.Consumer;
import org.springframework.amqp.core.MessageListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.rabbit.listener.adapter.MessageListenerAdapter;

/** Spring AMQP's RPC, and a listener that publishes and acknowledges in one transaction. The arguments are a role and a host. */
public final class SpringApplication {
    private final CachingConnectionFactory factory;
    private final RabbitTemplate template;

    private SpringApplication(String host) {
        factory = new CachingConnectionFactory(host);
        factory.setUsername("shop");
        factory.setPassword("shop-password");
        template = new RabbitTemplate(factory);
    }

    /** The listener of the RPC server. */
    public static final class Quotes {
        public String handleMessage(String request) {
            return "quote " + request;
        }
    }

    private static void report(String event) {
        System.out.println("> " + event.replace('\n', ' '));
    }

    private void listen(String queue, boolean isTransacted, MessageListener listener) {
        new RabbitAdmin(factory).declareQueue(new Queue(queue));
        var container = new SimpleMessageListenerContainer(factory);
        container.setQueueNames(queue);
        container.setChannelTransacted(isTransacted);
        container.setMessageListener(listener);
        container.start();
    }

    private static void forEachJob(Consumer<String> submit) throws IOException {
        report("ready");
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String job = input.readLine(); job != null; job = input.readLine()) {
            try {
                submit.accept(job);
            } catch (RuntimeException error) {
                report("failed " + job + " " + error);
            }
        }
    }

    private void run(String role) throws IOException {
        template.setChannelTransacted(!role.startsWith("rpc"));
        switch (role) {
            case "rpc-server" -> listen("quotes", false, new MessageListenerAdapter(new Quotes()));
            case "rpc-client" -> forEachJob(job -> {
                Object reply = template.convertSendAndReceive("quotes", (Object) job);
                report(("quote " + job).equals(reply) ? "done " + job : "failed " + job + " the reply is " + reply);
            });
            case "transacted-listener" -> listen("orders", true, order -> template.convertAndSend("receipts", new String(order.getBody())));
            case "orders" -> {
                listen("receipts", false, receipt -> report("done " + new String(receipt.getBody())));
                forEachJob(job -> {
                    template.convertAndSend("orders", job);
                    report("confirmed " + job);
                });
            }
            default -> throw new IllegalArgumentException(role);
        }
        report("ready");
    }

    public static void main(String[] arguments) throws IOException {
        new SpringApplication(arguments[1]).run(arguments[0]);
    }
}
