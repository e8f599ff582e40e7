import java.util.concurrent.CountDownLatch;
import org.springframework.messaging.converter.StringMessageConverter;
import org.springframework.messaging.simp.stomp.*;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;

/** Spring's STOMP client, which has the transport and the codec of Spring's broker relay. */
public class StompApplication extends Application {
  static class Handler extends StompSessionHandlerAdapter {
    public void handleFrame(StompHeaders headers, Object body) {
      report(headers.getMessageId() == null ? "error: " + headers.getFirst("message") + " | " + body : "received " + body);
    }

    public void handleException(StompSession session, StompCommand command, StompHeaders headers, byte[] body, Throwable error) {
      report("handler failed: " + describe(error));
    }

    public void handleTransportError(StompSession session, Throwable error) {
      report("disconnected: " + describe(error));
    }
  }

  static Sender start() throws Exception {
    var connector = new ReactorNettyTcpStompClient(HOST, port);
    connector.setMessageConverter(new StringMessageConverter());
    connector.setTaskScheduler(new SimpleAsyncTaskScheduler());
    connector.setReceiptTimeLimit(120_000);
    var headers = new StompHeaders();
    headers.setHost(vhost);
    headers.setLogin("guest");
    headers.setPasscode(password);
    var session = connector.connectAsync(headers, new Handler()).get();
    session.setAutoReceipt(true);
    var subscribed = new CountDownLatch(1);
    session.subscribe("/amq/queue/" + queue, new Handler()).addReceiptTask(subscribed::countDown);
    subscribed.await();
    return body -> session.send("/amq/queue/" + queue, body).addReceiptTask(() -> report("confirmed " + body));
  }

  public static void main(String[] arguments) {
    run(arguments, StompApplication::start);
  }
}
