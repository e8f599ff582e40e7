// rhea sends, settles, drains and gets a reply on a dynamic queue. The arguments are the broker's URL and the address of an empty queue.
import assert from "node:assert/strict";
import { on, once } from "node:events";
import rhea from "rhea";
import WebSocket from "ws";

const [url, address] = process.argv.slice(2);
const { protocol, hostname: host, port } = new URL(url);
const transport = protocol === "ws:" ? { connection_details: rhea.websocket_connect(WebSocket)(url, ["binary", "AMQPWSB10", "amqp"]) } : { host, port };
const connection = rhea.connect({ ...transport, username: "guest", password: "guest", reconnect: false });

function messagesOf(receiver) {
  const events = on(receiver, "message");
  return async () => (await events.next()).value[0];
}

const sender = connection.open_sender(address);
await once(sender, "sendable");
async function send(message) {
  sender.send(message);
  await once(sender, "accepted");
}

const receiver = connection.open_receiver({ source: address, credit_window: 0, autoaccept: false });
const next = messagesOf(receiver);
const sent = { body: { text: "x".repeat(300_000), list: [1, 2.5] }, subject: "s", application_properties: { tenant: "a" }, durable: true };
await send(sent);
receiver.add_credit(2);
(await next()).delivery.release({ delivery_failed: true });
const { message, delivery } = await next();
assert.deepEqual([message.body, message.subject, message.application_properties], [sent.body, "s", { tenant: "a" }]);
assert.equal(message.delivery_count, 1);
delivery.accept();

const replies = connection.open_receiver({ source: { dynamic: true, capabilities: ["temporary-queue"] } });
const nextReply = messagesOf(replies);
await once(replies, "receiver_open");
await send({ body: "request", reply_to: replies.source.address });
receiver.add_credit(10);
receiver.drain_credit();
await once(receiver, "receiver_drained");
const request = await next();
request.delivery.accept();
const anonymous = connection.open_sender({ target: {} });
await once(anonymous, "sendable");
anonymous.send({ to: request.message.reply_to, body: "reply" });
assert.equal((await nextReply()).message.body, "reply");

const [{ sender: refused }] = await once(connection.open_sender(`${address}-missing`), "sender_error");
assert.equal(refused.error.condition, "amqp:not-found");
connection.close();
await once(connection, "connection_close");
console.log("passed");
