import com.rabbitmq.client.amqp.*;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.util.*;
import java.util.concurrent.*;

/** RabbitMQ's client declares, publishes, settles, pauses, filters and calls. The arguments are the broker's URL and an unused name. */
public class RabbitMqClient {
  record Delivery(Consumer.Context context, Message message) {}

  static final BlockingQueue<Delivery> deliveries = new LinkedBlockingQueue<>();

  static void check(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) throw new AssertionError("expected " + expected + ", but got " + actual);
  }

  static Delivery next(String body) throws Exception {
    Delivery delivery = deliveries.take();
    check(body, new String(delivery.message().body()));
    return delivery;
  }

  static Publisher.Status publish(Publisher publisher, Message message) throws Exception {
    var status = new CompletableFuture<Publisher.Status>();
    publisher.publish(message, context -> status.complete(context.status()));
    return status.get();
  }

  static ConsumerBuilder consumer(Connection connection, String queue) {
    return connection.consumerBuilder().queue(queue).messageHandler((context, message) -> deliveries.add(new Delivery(context, message)));
  }

  static void queues(Connection connection, String name) throws Exception {
    Management management = connection.management();
    management.exchange(name).type(Management.ExchangeType.TOPIC).declare();
    management.queue(name + "dead").declare();
    var info = management.queue(name).deadLetterExchange("").deadLetterRoutingKey(name + "dead").quorum().queue().declare();
    check(List.of(Management.QueueType.QUORUM, 0L, List.of(info.leader())), List.of(info.type(), info.messageCount(), info.members()));
    management.binding().sourceExchange(name).destinationQueue(name).key("a.#").argument("n", 1).bind();
    Publisher publisher = connection.publisherBuilder().exchange(name).key("a.b c").build();
    check(Publisher.Status.ACCEPTED, publish(publisher, publisher.message("poison".getBytes())));

    Consumer consumer = consumer(connection, name).build();
    next("poison").context().requeue(Map.of("x-opt-attempt", 1L));
    Delivery again = next("poison");
    check(1L, again.message().annotation("x-opt-attempt"));
    again.context().discard(Map.of("x-opt-reason", "bad"));
    try (Consumer dead = consumer(connection, name + "dead").build()) {
      Delivery letter = next("poison");
      check("bad", letter.message().annotation("x-opt-reason"));
      letter.context().accept();
    }

    consumer.pause();
    for (int number = 0; number < 500; number++) publish(publisher, publisher.message(("" + number).getBytes()));
    check(500L, management.queueInfo(name).messageCount());
    consumer.unpause();
    for (int number = 0; number < 500; number++) next("" + number).context().accept();
    consumer.close();
    management.unbind().sourceExchange(name).destinationQueue(name).key("a.#").argument("n", 1).unbind();
    check(Publisher.Status.RELEASED, publish(publisher, publisher.message()));
    check(0L, management.queuePurge(name).messageCount());
    management.queueDelete(name);
    management.exchangeDelete(name);
  }

  static void streams(Connection connection, String name) throws Exception {
    connection.management().queue(name).stream().queue().declare();
    Publisher publisher = connection.publisherBuilder().queue(name).build();
    for (int n = 0; n < 5; n++) publish(publisher, publisher.message(("" + n).getBytes()).property("n", n).subject("order." + n));
    try (Consumer sql = consumer(connection, name).stream().offset(1).filter().sql("n % 3 = 0").stream().builder().build()) {
      check(3L, next("3").message().annotation("x-stream-offset"));
    }
    try (Consumer suffix = consumer(connection, name).stream().offset("1h").filter().subject("&s:.4").stream().builder().build()) {
      next("4").context().accept();
    }
  }

  static void calls(Connection connection, String name) throws Exception {
    connection.management().queue(name).exclusive(true).declare();
    Responder.Handler handler = (context, request) -> context.message(("alive: " + context.isRequesterAlive(request)).getBytes());
    try (Responder responder = connection.responderBuilder().requestQueue(name).handler(handler).build();
        Requester requester = connection.requesterBuilder().requestAddress().queue(name).requester().build()) {
      check("alive: true", new String(requester.publish(requester.message()).get().body()));
    }
  }

  public static void main(String[] arguments) throws Exception {
    try (Environment environment = new AmqpEnvironmentBuilder().build();
        Connection connection = environment.connectionBuilder().uri(arguments[0]).build()) {
      queues(connection, arguments[1]);
      streams(connection, arguments[1] + "stream");
      calls(connection, arguments[1] + "calls");
    }
    System.out.println("passed");
  }
}
