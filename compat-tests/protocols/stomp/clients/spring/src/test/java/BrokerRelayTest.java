import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.springframework.messaging.Message;
import org.springframework.messaging.converter.StringMessageConverter;
import org.springframework.messaging.simp.SimpMessagingTemplate;
import org.springframework.messaging.simp.broker.BrokerAvailabilityEvent;
import org.springframework.messaging.simp.stomp.StompBrokerRelayMessageHandler;
import org.springframework.messaging.simp.stomp.StompCommand;
import org.springframework.messaging.simp.stomp.StompHeaderAccessor;
import org.springframework.messaging.support.ExecutorSubscribableChannel;
import org.springframework.messaging.support.MessageBuilder;

class BrokerRelayTest {
  private static final int DEADLINE_SECONDS = 120;

  private final ExecutorSubscribableChannel inbound = new ExecutorSubscribableChannel();
  private final ExecutorSubscribableChannel outbound = new ExecutorSubscribableChannel();
  private final ExecutorSubscribableChannel application = new ExecutorSubscribableChannel();
  private final BlockingQueue<Message<?>> received = new LinkedBlockingQueue<>();

  /** Sends a frame as a browser's session would. */
  private void send(StompCommand command, Map<String, String> headers, String body) {
    var accessor = StompHeaderAccessor.create(command);
    accessor.setSessionId("browser");
    headers.forEach(accessor::setNativeHeader);
    if (headers.containsKey("destination")) accessor.setDestination(headers.get("destination"));
    accessor.setLeaveMutable(true);
    inbound.send(MessageBuilder.createMessage(body.getBytes(UTF_8), accessor.getMessageHeaders()));
  }

  private StompHeaderAccessor expect(StompCommand command, String body) throws InterruptedException {
    var message = received.poll(DEADLINE_SECONDS, TimeUnit.SECONDS);
    assertNotNull(message, "no " + command);
    var headers = StompHeaderAccessor.wrap(message);
    assertEquals(List.of(command, body), List.of(headers.getCommand(), new String((byte[]) message.getPayload(), UTF_8)));
    return headers;
  }

  @Test
  void aSessionReceivesMessagesFromTheApplicationAndFromItself() throws InterruptedException {
    var available = new CountDownLatch(1);
    var relay = new StompBrokerRelayMessageHandler(inbound, outbound, application, List.of("/topic", "/queue"));
    relay.setRelayPort(Integer.parseInt(System.getenv("STOMP_PORT")));
    relay.setApplicationEventPublisher(event -> {
      if (event instanceof BrokerAvailabilityEvent broker && broker.isBrokerAvailable()) available.countDown();
    });
    outbound.subscribe(received::add);
    relay.start();
    try {
      assertTrue(available.await(DEADLINE_SECONDS, TimeUnit.SECONDS));
      send(StompCommand.CONNECT, Map.of("accept-version", "1.1,1.2", "heart-beat", "0,0"), "");
      assertEquals("1.2", expect(StompCommand.CONNECTED, "").getVersion());
      send(StompCommand.SUBSCRIBE, Map.of("destination", "/topic/spring.*", "id", "0", "ack", "client", "receipt", "1"), "");
      assertEquals("1", expect(StompCommand.RECEIPT, "").getReceiptId());

      var template = new SimpMessagingTemplate(application);
      template.setMessageConverter(new StringMessageConverter());
      template.convertAndSend("/topic/spring.news", "grüße", Map.<String, Object>of("tenant", "a:b"));
      var message = expect(StompCommand.MESSAGE, "grüße");
      assertEquals("/topic/spring.news", message.getDestination());
      assertEquals("0", message.getSubscriptionId());
      assertEquals("a:b", message.getFirstNativeHeader("tenant"));
      assertEquals("text/plain;charset=UTF-8", String.valueOf(message.getContentType()));

      send(StompCommand.ACK, Map.of("id", message.getAck()), "");
      send(StompCommand.SEND, Map.of("destination", "/topic/spring.chat"), "hello");
      expect(StompCommand.MESSAGE, "hello");
      send(StompCommand.DISCONNECT, Map.of("receipt", "2"), "");
      assertEquals("2", expect(StompCommand.RECEIPT, "").getReceiptId());
    } finally {
      relay.stop();
    }
  }
}
