import java.nio.charset.StandardCharsets;
import java.util.concurrent.ThreadLocalRandom;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;

/** The workers of the bank in bank.py, on transacted channels. The arguments are the ports of the nodes. */
public final class Workers {
  private static final String[] ACCOUNTS = {"account-1", "account-2", "account-3"};

  private Workers() {}

  public static void main(String[] ports) {
    for (String port : ports) {
      var factory = new CachingConnectionFactory("127.0.0.1", Integer.parseInt(port));
      var template = new RabbitTemplate(factory);
      template.setChannelTransacted(true);
      for (String account : ACCOUNTS) {
        var container = new SimpleMessageListenerContainer(factory);
        container.setQueueNames(account);
        container.setChannelTransacted(true);
        container.setPrefetchCount(2);
        container.setRecoveryInterval(200);
        container.setMissingQueuesFatal(false);
        container.setErrorHandler(error -> {});
        container.setMessageListener(message -> transfer(template, message));
        container.start();
      }
    }
  }

  private static void transfer(RabbitTemplate template, Message sum) {
    var random = ThreadLocalRandom.current();
    int way = random.nextInt(4);
    if (way == 0) {
      throw new AmqpRejectAndDontRequeueException("the sum is retried");
    }
    String[] fields = new String(sum.getBody(), StandardCharsets.UTF_8).split(" ");
    var next = new Message((fields[0] + " " + (Long.parseLong(fields[1]) + 1)).getBytes(StandardCharsets.UTF_8));
    if (way == 1) {
      next.getMessageProperties().setHeader("x-delay", 20L);
    }
    template.send("", "journal", new Message(sum.getBody()));
    template.send(way == 1 ? "later" : "", ACCOUNTS[random.nextInt(ACCOUNTS.length)], next);
  }
}
