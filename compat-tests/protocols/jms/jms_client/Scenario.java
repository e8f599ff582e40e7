import com.rabbitmq.jms.admin.RMQConnectionFactory;
import jakarta.jms.*;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Arguments: the broker's port, a unique name, and the scenario. */
public class Scenario {
    static final long DEADLINE_MS = 60_000;

    public static void main(String[] arguments) throws Exception {
        var factory = new RMQConnectionFactory();
        factory.setHost("127.0.0.1");
        factory.setPort(Integer.parseInt(arguments[0]));
        try (var connection = factory.createConnection()) {
            connection.start();
            var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            Scenario.class.getDeclaredMethod(arguments[2], Session.class, String.class).invoke(null, session, arguments[1]);
        }
        System.out.println("passed");
    }

    static void check(String what, Object expected, Object actual) {
        if (!expected.equals(actual)) throw new AssertionError(what + ": expected " + expected + ", but got " + actual);
    }

    static String receive(MessageConsumer consumer) throws JMSException {
        return ((TextMessage) consumer.receive(DEADLINE_MS)).getText();
    }

    static void sendColours(Session session, Destination destination) throws JMSException {
        int size = 0;
        for (var colour : List.of("red", "green", "it's 50%", "end")) {
            var message = session.createTextMessage(colour);
            message.setStringProperty("colour", colour);
            message.setIntProperty("size", ++size);
            if (size == 2) message.setBooleanProperty("urgent", true);
            session.createProducer(destination).send(message, DeliveryMode.PERSISTENT, size, 0);
        }
    }

    static void selectors(Session session, String name) throws JMSException {
        var expected = Map.of(
            "colour = 'red'", List.of("red"),
            "colour NOT IN ('red', 'blue') AND size * 2 < 5.5", List.of("green"),
            "colour LIKE 'it''s _0!%' ESCAPE '!'", List.of("it's 50%"),
            "colour NOT LIKE '%re%'", List.of("it's 50%"),
            "-size BETWEEN -2 AND -1", List.of("red", "green"),
            "urgent", List.of("green"),
            "NOT urgent", List.of(),
            "urgent IS NULL", List.of("red", "it's 50%"),
            "JMSPriority > 2 AND JMSDeliveryMode = 'PERSISTENT'", List.of("it's 50%"));
        var topic = session.createTopic(name);
        var consumers = new HashMap<String, MessageConsumer>();
        for (var selector : expected.keySet()) consumers.put(selector, session.createConsumer(topic, selector + " OR colour = 'end'"));
        sendColours(session, topic);
        for (var selector : expected.keySet()) {
            var received = new ArrayList<String>();
            for (String text; !(text = receive(consumers.get(selector))).equals("end"); ) received.add(text);
            check(selector, expected.get(selector), received);
        }
    }

    static void browser(Session session, String name) throws JMSException {
        var queue = session.createQueue(name);
        sendColours(session, queue);
        // This round trip on the producers' channel puts their messages before the browser's requests.
        var marker = session.createQueue(name + "-marker");
        session.createProducer(marker).send(session.createTextMessage("marker"));
        receive(session.createConsumer(marker));
        var browsed = new ArrayList<String>();
        try (var browser = session.createBrowser(queue, "size < 3")) {
            for (var all = browser.getEnumeration(); all.hasMoreElements(); ) browsed.add(((TextMessage) all.nextElement()).getText());
        }
        check("browsed", List.of("red", "green"), browsed);
        check("first message afterwards", "red", receive(session.createConsumer(queue)));
    }

    static void delay(Session session, String name) throws JMSException {
        for (var destination : List.of(session.createQueue(name), session.createTopic(name))) {
            var consumer = session.createConsumer(destination);
            var producer = session.createProducer(destination);
            producer.setDeliveryDelay(1500);
            long sent = System.currentTimeMillis();
            producer.send(session.createTextMessage("late"));
            check("body", "late", receive(consumer));
            check("delayed", true, System.currentTimeMillis() - sent >= 1400);
        }
    }
}
