import com.rabbitmq.client.amqp.Publisher;
import com.rabbitmq.client.amqp.Resource;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import jakarta.jms.JMSException;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Qpid JMS, and RabbitMQ's AMQP 1.0 client. */
public class AmqpApplication extends Application {
  static Sender jms() throws JMSException {
    var factory = new JmsConnectionFactory("amqp://" + HOST + ":" + port + "?amqp.vhost=vhost:" + vhost);
    var connection = factory.createConnection("guest", password);
    connection.setExceptionListener(error -> report("error: " + describe(error)));
    connection.start();
    var session = connection.createSession();
    var destination = session.createQueue("/queues/" + queue);
    connection.createSession().createConsumer(destination).setMessageListener(message -> {
      try {
        report("received " + message.getBody(String.class));
      } catch (JMSException error) {
        report("consumer failed: " + describe(error));
      }
    });
    var producer = session.createProducer(destination);
    return body -> {
      producer.send(session.createTextMessage(body));
      report("confirmed " + body);
    };
  }

  static Resource.StateListener listener(String role) {
    return change -> report(role + " " + change.currentState() + " " + describe(change.failureCause()));
  }

  static Sender rabbitMq() {
    var builder = new AmqpEnvironmentBuilder().build().connectionBuilder().host(HOST).port(port).virtualHost(vhost);
    var connection = builder.username("guest").password(password).listeners(listener("connection")).build();
    connection.consumerBuilder().queue(queue).listeners(listener("consumer")).messageHandler((context, message) -> {
      context.accept();
      report("received " + new String(message.body()));
    }).build();
    var publisher = connection.publisherBuilder().queue(queue).listeners(listener("publisher")).build();
    return body -> publisher.publish(publisher.message(body.getBytes()), outcome ->
        report(outcome.status() == Publisher.Status.ACCEPTED ? "confirmed " + body : "publish failed: " + outcome.status()));
  }

  public static void main(String[] arguments) {
    run(arguments, () -> client.equals("jms") ? jms() : rabbitMq());
  }
}
