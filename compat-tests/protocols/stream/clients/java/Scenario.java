import com.rabbitmq.stream.*;
import com.rabbitmq.stream.compression.Compression;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;

/**
 * The Java stream client with every codec, deduplication, filtering, automatic offset tracking, single active consumers, super streams
 * and deletion. Arguments: the port, and a name for the streams.
 */
public class Scenario {
  static final Duration DEADLINE = Duration.ofSeconds(60);
  static Environment environment;

  static class Collector implements MessageHandler {
    final BlockingQueue<Integer> arrived = new LinkedBlockingQueue<>();

    public void handle(Context context, Message message) {
      arrived.add(Integer.valueOf(new String(message.getBodyAsBinary())));
    }

    List<Integer> take(int count) throws Exception {
      var found = new ArrayList<Integer>();
      while (found.size() < count) {
        found.add(Objects.requireNonNull(arrived.poll(DEADLINE.toSeconds(), TimeUnit.SECONDS), () -> "only " + found + " arrived"));
      }
      return found;
    }
  }

  static List<Integer> numbers(int from, int to) {
    return IntStream.range(from, to).boxed().toList();
  }

  static void expect(Object found, Object expected) {
    if (!found.equals(expected)) throw new AssertionError(found + " is not " + expected);
  }

  static String create(String stream) {
    environment.streamCreator().stream(stream).maxAge(Duration.ofHours(1)).maxLengthBytes(ByteCapacity.GB(1)).create();
    return stream;
  }

  static void publish(ProducerBuilder builder, List<Integer> numbers) throws Exception {
    try (var producer = builder.confirmTimeout(DEADLINE).build()) {
      var confirmed = new CountDownLatch(numbers.size());
      for (int number : numbers) {
        var message = producer.messageBuilder().publishingId(number).addData(("" + number).getBytes());
        message.applicationProperties().entry("parity", "" + number % 2);
        producer.send(message.build(), status -> { if (status.isConfirmed()) confirmed.countDown(); });
      }
      expect(confirmed.await(DEADLINE.toSeconds(), TimeUnit.SECONDS), true);
    }
  }

  static ConsumerBuilder reader(Collector collector) {
    return environment.consumerBuilder().offset(OffsetSpecification.first()).messageHandler(collector);
  }

  static void codecs(String stream) throws Exception {
    int count = 0;
    for (var codec : Compression.values()) {
      publish(environment.producerBuilder().stream(stream).subEntrySize(20).compression(codec), numbers(count, count += 1000));
    }
    var collector = new Collector();
    try (var consumer = reader(collector).stream(stream).build()) {
      expect(collector.take(count), numbers(0, count));
    }
    try (var consumer = reader(collector).stream(stream).offset(OffsetSpecification.offset(4321)).build()) {
      expect(collector.take(count - 4321), numbers(4321, count));
    }
    expect(environment.queryStreamStats(stream).firstOffset(), 0L);
  }

  static void deduplicationAndFiltering(String stream) throws Exception {
    for (int end : List.of(500, 1000)) {
      var builder = environment.producerBuilder().stream(stream).name("writer");
      publish(builder.filterValue(message -> (String) message.getApplicationProperties().get("parity")), numbers(0, end));
    }
    var collector = new Collector();
    var filter = reader(collector).stream(stream).filter().values("1");
    try (var consumer = filter.postFilter(message -> message.getApplicationProperties().get("parity").equals("1")).builder().build()) {
      expect(collector.take(500), numbers(0, 500).stream().map(number -> 2 * number + 1).toList());
    }
  }

  static void automaticTracking(String stream) throws Exception {
    for (int from : List.of(0, 250)) {
      publish(environment.producerBuilder().stream(stream), numbers(from, from + 250));
      var collector = new Collector();
      var tracking = reader(collector).stream(stream).name("reader").autoTrackingStrategy().messageCountBeforeStorage(50);
      try (var consumer = tracking.builder().build()) {
        expect(collector.take(250), numbers(from, from + 250));
      }
    }
  }

  static void singleActiveConsumer(String stream) throws Exception {
    var collectors = List.of(new Collector(), new Collector());
    var members = collectors.stream().map(one -> reader(one).stream(stream).name("group").singleActiveConsumer().build()).toList();
    for (int index = 0; index < 2; index++) {
      publish(environment.producerBuilder().stream(stream), numbers(100 * index, 100 * index + 100));
      expect(collectors.get(index).take(100), numbers(100 * index, 100 * index + 100));
      members.get(index).close();
    }
  }

  /** The members come and go while messages arrive. Every message must arrive once, since each member stores its offset as it resigns. */
  static void superStream(String name) throws Exception {
    environment.streamCreator().name(name).superStream().partitions(3).creator().create();
    var all = new Collector();
    var members = new ArrayList<Consumer>();
    for (int round = 0; round < 5; round++) {
      var member = reader(all).superStream(name).name("group").singleActiveConsumer().autoTrackingStrategy().builder();
      if (round < 3) members.add(member.build());
      else members.remove(0).close();
      var routing = environment.producerBuilder().superStream(name).routing(message -> new String(message.getBodyAsBinary()));
      publish(routing.producerBuilder(), numbers(300 * round, 300 * round + 300));
      expect(all.take(300).stream().sorted().toList(), numbers(300 * round, 300 * round + 300));
    }
    members.get(0).close();
    environment.deleteSuperStream(name);
  }

  static void deletion(String stream) throws Exception {
    var closed = new CountDownLatch(1);
    Resource.StateListener listener = change -> { if (change.currentState() == Resource.State.CLOSED) closed.countDown(); };
    reader(new Collector()).stream(stream).listeners(listener).build();
    environment.deleteStream(stream);
    expect(closed.await(DEADLINE.toSeconds(), TimeUnit.SECONDS), true);
    expect(environment.streamExists(stream), false);
  }

  public static void main(String[] arguments) throws Exception {
    var name = arguments[1];
    try (var opened = Environment.builder().host("127.0.0.1").port(Integer.parseInt(arguments[0])).rpcTimeout(DEADLINE).build()) {
      environment = opened;
      codecs(create(name + "-codecs"));
      deduplicationAndFiltering(create(name + "-filtered"));
      automaticTracking(create(name + "-tracked"));
      singleActiveConsumer(create(name + "-single"));
      superStream(name);
      deletion(create(name + "-deleted"));
    }
    System.out.println("passed");
  }
}
