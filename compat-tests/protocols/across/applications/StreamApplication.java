import com.rabbitmq.stream.*;

/** RabbitMQ's stream client. As the client `balanced`, it makes every connection through the given port. */
public class StreamApplication extends Application {
  static Resource.StateListener listener(String role) {
    return change -> report(role + " " + change.currentState());
  }

  static Sender start() {
    var builder = Environment.builder().host(HOST).port(port).virtualHost(vhost).username("guest").password(password);
    if (client.equals("balanced")) builder.addressResolver(advertised -> new Address(HOST, port));
    var environment = builder.build();
    var consumer = environment.consumerBuilder().stream(queue).offset(OffsetSpecification.first()).listeners(listener("consumer"));
    consumer.messageHandler((context, message) -> report("received " + new String(message.getBodyAsBinary()))).build();
    var producer = environment.producerBuilder().stream(queue).listeners(listener("publisher")).build();
    return body -> producer.send(producer.messageBuilder().addData(body.getBytes()).build(), status ->
        report(status.isConfirmed() ? "confirmed " + body : "publish failed: " + status.getCode()));
  }

  public static void main(String[] arguments) {
    run(arguments, StreamApplication::start);
  }
}
