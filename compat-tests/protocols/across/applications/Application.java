import java.util.Scanner;

/** The base of the Java applications. `stock_applications.py` describes their arguments, input and output. */
public class Application {
  interface Sender {
    void send(String body) throws Exception;
  }

  /** Subscribes, and returns the means to publish. */
  interface Starter {
    Sender start() throws Exception;
  }

  static final String HOST = "127.0.0.1";
  static String client, vhost, password, queue;
  static int port;

  static void report(String event) {
    System.out.println("> " + event.replace('\n', ' '));
  }

  static String describe(Throwable error) {
    return error == null ? "" : error.getClass().getSimpleName() + " " + error.getMessage();
  }

  static void run(String[] arguments, Starter starter) {
    client = arguments[0];
    port = Integer.parseInt(arguments[1]);
    vhost = arguments[2];
    password = arguments[3];
    queue = arguments[4];
    try {
      Sender sender = starter.start();
      report("ready");
      for (var input = new Scanner(System.in); input.hasNextLine(); ) {
        try {
          sender.send(input.nextLine());
        } catch (Exception error) {
          report("publish failed: " + describe(error));
        }
      }
    } catch (Exception error) {
      report("start failed: " + describe(error));
    }
    System.exit(0);
  }
}
