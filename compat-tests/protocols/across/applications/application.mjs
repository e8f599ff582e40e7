// The JavaScript applications. `stock_applications.py` describes their arguments, input and output.
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const [client, portText, vhost, password, queue] = process.argv.slice(2);
const [host, port, username] = ["127.0.0.1", Number(portText), "guest"];
const report = (...words) => console.log(">", words.filter((word) => word !== undefined).join(" ").replaceAll("\n", " "));
const streamLogin = { hostname: host, port, username, password, vhost };

// Each function subscribes, and returns a function that publishes.
const clients = {
  async rhea() {
    const { default: rhea } = await import("rhea");
    const connection = rhea.connect({ host, port, username, password, hostname: `vhost:${vhost}` });
    for (const scope of ["connection", "session", "sender", "receiver"]) {
      connection.on(`${scope}_error`, (context) => {
        const error = context.error ?? context[scope].error;
        report(`${scope} error:`, error.condition, error.description);
      });
    }
    connection.on("connection_open", () => report("connected"));
    connection.on("disconnected", ({ reconnecting }) => report(reconnecting ? "reconnecting" : "disconnected"));
    connection.on("message", ({ message }) => report("received", message.body));
    connection.on("accepted", ({ delivery }) => report("confirmed", delivery.tag));
    for (const outcome of ["released", "rejected"]) connection.on(outcome, () => report("publish failed:", outcome));
    const sender = connection.open_sender(`/queues/${queue}`);
    await once(connection.open_receiver(`/queues/${queue}`), "receiver_open");
    return (body) => (sender.is_open() ? sender.send({ body }, Buffer.from(body)) : report("publish failed: the sender is closed"));
  },

  async stream() {
    const { default: rabbit } = await import("rabbitmq-stream-js-client");
    const listeners = { connection_closed: () => report("disconnected"), metadata_update: () => report("metadata update") };
    const connection = await rabbit.connect({ ...streamLogin, listeners });
    const options = (role) => ({ stream: queue, offset: rabbit.Offset.first(), connectionClosedListener: () => report(role, "closed") });
    await connection.declareConsumer(options("consumer"), (message) => report("received", message.content));
    const [publisher, bodies] = [await connection.declarePublisher(options("publisher")), []];
    publisher.on("publish_confirm", (error, ids) => ids.forEach((id) => report(error ? `publish failed: ${error}` : `confirmed ${bodies[id]}`)));
    return (body) => publisher.basicSend(BigInt(bodies.push(body) - 1), Buffer.from(body));
  },

  // This client leaves recovery to the application, which connects again, resumes at its offset and repeats the unconfirmed messages.
  async balanced() {
    const { default: rabbit } = await import("rabbitmq-stream-js-client");
    const unconfirmed = new Set();
    let [publisher, offset] = [undefined, 0n];
    const send = (body) => publisher?.basicSend(BigInt(body), Buffer.from(body)).catch((error) => report("publish failed:", error));

    async function runUntilFailure() {
      let fail;
      const failure = new Promise((_, reject) => (fail = reject));
      const unlessFailed = (step) => Promise.race([step, failure, sleep(20_000).then(() => Promise.reject("no response"))]);
      const listeners = { connection_closed: () => fail("disconnected"), metadata_update: () => fail("metadata update") };
      // The client also calls this listener when it closes a connection that has reached the wrong node.
      let isDeclared = false;
      const options = { stream: queue, connectionClosedListener: () => isDeclared && fail("disconnected") };
      const connection = await unlessFailed(rabbit.connect({ ...streamLogin, listeners, addressResolver: { enabled: true } }));
      try {
        const receive = (message) => {
          offset = message.offset + 1n;
          report("received", message.content);
        };
        await unlessFailed(connection.declareConsumer({ ...options, offset: rabbit.Offset.offset(offset) }, receive));
        publisher = await unlessFailed(connection.declarePublisher(options));
        isDeclared = true;
        publisher.on("publish_confirm", (error, ids) => {
          if (error) return fail(`publish error ${error}`);
          for (const id of ids) if (unconfirmed.delete(String(id))) report("confirmed", id);
        });
        unconfirmed.forEach(send);
        await failure;
      } finally {
        publisher = undefined;
        connection.close().catch((error) => report("close failed:", error));
      }
    }

    // If a connection breaks, the client rejects promises that the application cannot reach.
    process.on("unhandledRejection", (error) => report("unhandled rejection:", error));
    const run = () => runUntilFailure().catch((error) => report("reconnecting:", error)).then(() => setTimeout(run, 500));
    run();
    return (body) => {
      unconfirmed.add(body);
      send(body);
    };
  },

  mqtt3: () => clients.mqtt5(4),

  async mqtt5(protocolVersion = 5) {
    const { default: mqtt } = await import("mqtt");
    const session = { clientId: queue, clean: false, properties: { sessionExpiryInterval: 3600 } };
    const connection = mqtt.connect({ host, port, username: `${vhost}:${username}`, password, protocolVersion, ...session });
    connection.on("connect", ({ sessionPresent }) => report("connected, session present:", sessionPresent));
    connection.on("close", () => report("disconnected"));
    connection.on("disconnect", (packet) => report("reason code", packet.reasonCode));
    connection.on("error", (error) => report("error:", error.code));
    connection.on("message", (_, body) => report("received", body));
    await once(connection, "connect");
    await connection.subscribeAsync(queue, { qos: 1 });
    return (body) => connection.publishAsync(queue, body, { qos: 1 }).then(() => report("confirmed", body));
  },

  async stomp() {
    const [{ Client }, { WebSocket }] = [await import("@stomp/stompjs"), await import("ws")];
    const destination = `/amq/queue/${queue}`;
    const connection = new Client({
      webSocketFactory: () => new WebSocket(`ws://${host}:${port}/ws`, "v12.stomp"),
      connectHeaders: { login: username, passcode: password, host: vhost },
      onStompError: (frame) => report("error:", frame.headers.message, "|", frame.body),
      onWebSocketClose: (event) => report("disconnected:", event.code),
      onUnhandledReceipt: (frame) => report("confirmed", frame.headers["receipt-id"]),
    });
    connection.activate();
    await new Promise((resolve) => {
      connection.onConnect = () => resolve(connection.subscribe(destination, (message) => report("received", message.body)));
    });
    return (body) => connection.publish({ destination, body, headers: { receipt: body } });
  },
};

process.on("uncaughtExceptionMonitor", (error) => report("crashed:", error));
const publish = await clients[client]().catch((error) => {
  report("start failed:", error);
  process.exit(0);
});
report("ready");
createInterface({ input: process.stdin }).on("line", async (body) => {
  try {
    await publish(body);
  } catch (error) {
    report("publish failed:", error);
  }
});
