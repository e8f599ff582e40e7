import jakarta.jms.*;
import java.util.List;
import java.util.Objects;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Qpid JMS runs one scenario. The arguments are the broker's URL, an unused name and the scenario's method. */
public class QpidJms {
  static Connection connection;
  static String name;

  static void check(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) throw new AssertionError("expected " + expected + ", but got " + actual);
  }

  static Message next(MessageConsumer consumer, String text) throws JMSException {
    Message message = consumer.receive();
    check(text, message.getBody(String.class));
    return message;
  }

  static void send(Session session, Destination destination, String... texts) throws JMSException {
    try (MessageProducer producer = session.createProducer(destination)) {
      for (String text : texts) producer.send(session.createTextMessage(text));
    }
  }

  static void messages() throws JMSException {
    Session session = connection.createSession(Session.CLIENT_ACKNOWLEDGE);
    Queue queue = session.createQueue(name);
    MapMessage sent = session.createMapMessage();
    sent.setDouble("price", 2.5);
    sent.setJMSType("order");
    sent.setIntProperty("size", 7);
    MessageConsumer consumer = session.createConsumer(queue);
    session.createProducer(queue).send(sent);
    MapMessage first = (MapMessage) consumer.receive();
    check(List.of(2.5, "order", 7), List.of(first.getDouble("price"), first.getJMSType(), first.getIntProperty("size")));
    check(List.of(sent.getJMSMessageID(), false), List.of(first.getJMSMessageID(), first.getJMSRedelivered()));
    session.recover();
    Message again = consumer.receive();
    check(true, again.getJMSRedelivered());
    again.acknowledge();
    check(null, consumer.receiveNoWait());
  }

  static void timedReceives() throws JMSException {
    Session session = connection.createSession();
    Queue queue = session.createQueue(name);
    MessageConsumer consumer = session.createConsumer(queue);
    for (int round = 0; round < 3; round++) {
      check(null, consumer.receive(20));
      send(session, queue, "first", "second");
      check("first", consumer.receiveNoWait().getBody(String.class));
      check("second", consumer.receive(1).getBody(String.class));
    }
  }

  static void temporaryQueues() throws JMSException {
    Session session = connection.createSession();
    Queue requests = session.createQueue(name);
    TemporaryQueue replies = session.createTemporaryQueue();
    Message request = session.createTextMessage("request");
    request.setJMSReplyTo(replies);
    session.createProducer(requests).send(request);
    session.createProducer(null).send(next(session.createConsumer(requests), "request").getJMSReplyTo(), session.createTextMessage("reply"));
    try (MessageConsumer consumer = session.createConsumer(replies)) {
      next(consumer, "reply");
    }
    replies.delete();
  }

  static void anonymousProducers() throws JMSException {
    Session session = connection.createSession();
    MessageConsumer consumer = session.createConsumer(session.createQueue(name));
    session.createProducer(null).send(session.createQueue(name), session.createTextMessage("by name"));
    next(consumer, "by name");
  }

  static void transactions() throws JMSException {
    Session session = connection.createSession(Session.SESSION_TRANSACTED);
    Queue input = session.createQueue(name), output = session.createQueue(name + "out");
    MessageConsumer consumer = session.createConsumer(input), results = session.createConsumer(output);
    send(session, input, "dropped");
    session.rollback();
    send(session, input, "0", "1", "2");
    check(null, consumer.receiveNoWait());
    session.commit();

    next(consumer, "0");
    next(consumer, "1");
    send(session, output, "dropped");
    session.rollback();
    check(2, next(consumer, "0").getIntProperty("JMSXDeliveryCount"));
    next(consumer, "1");
    send(session, output, "kept");
    consumer.close();
    session.commit();
    next(results, "kept");
    session.commit();

    next(session.createConsumer(input), "2");
    session.close();
    Session plain = connection.createSession();
    MessageConsumer rest = plain.createConsumer(input);
    check(true, next(rest, "2").getJMSRedelivered());
    check(null, rest.receiveNoWait());
    check(null, plain.createConsumer(output).receiveNoWait());
  }

  /** Messages that were only prefetched must not look redelivered to the next consumer. */
  static void prefetch() throws JMSException {
    Session session = connection.createSession();
    Queue queue = session.createQueue(name);
    send(session, queue, "0", "1", "2");
    for (String text : List.of("0", "1", "2")) {
      try (MessageConsumer consumer = session.createConsumer(queue)) {
        check(1, next(consumer, text).getIntProperty("JMSXDeliveryCount"));
      }
    }
  }

  /** A browser may be refused, but it must not consume. */
  static void browsers() throws JMSException {
    Session session = connection.createSession();
    Queue queue = session.createQueue(name);
    send(session, queue, "kept");
    try (QueueBrowser browser = session.createBrowser(queue)) {
      check("kept", ((Message) browser.getEnumeration().nextElement()).getBody(String.class));
    } catch (JMSException refused) {
      System.err.println(refused);
    }
    check(true, session.createConsumer(queue).receiveNoWait() != null);
  }

  /** A selector may be refused, but it must not be ignored. */
  static void selectors() throws JMSException {
    Session session = connection.createSession();
    Queue queue = session.createQueue(name);
    send(session, queue, "no colour");
    try (MessageConsumer consumer = session.createConsumer(queue, "colour = 'red'")) {
      check(null, consumer.receiveNoWait());
    } catch (JMSException refused) {
      System.err.println(refused);
    }
  }

  public static void main(String[] arguments) throws Exception {
    name = arguments[1];
    try (Connection opened = new JmsConnectionFactory(arguments[0]).createConnection("guest", "guest")) {
      connection = opened;
      connection.start();
      QpidJms.class.getDeclaredMethod(arguments[2]).invoke(null);
    }
    System.out.println("passed");
  }
}
