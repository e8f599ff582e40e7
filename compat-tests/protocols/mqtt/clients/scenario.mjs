// MQTT.js: QoS 0 to 2, a retained message, a will and a resumed session. Arguments: URL, protocol level, topic.
import assert from "node:assert/strict";
import { on, once } from "node:events";
import mqtt from "mqtt";

const [url, level, topic] = process.argv.slice(2);

async function connect(options = {}) {
  const client = mqtt.connect(url, { protocolVersion: Number(level), reconnectPeriod: 0, connectTimeout: 120_000, keepalive: 0, ...options });
  const messages = on(client, "message");
  const [connack] = await once(client, "connect");
  const receive = async () => {
    const [, payload, packet] = (await messages.next()).value;
    return [payload.toString(), packet.qos, packet.retain];
  };
  return { client, connack, receive };
}

const persistent = { clientId: topic, clean: false, properties: { sessionExpiryInterval: 3600 } };
const { client: publisher } = await connect({ will: { topic, payload: "gone", qos: 1 } });
await publisher.publishAsync(topic, "retained", { qos: 1, retain: true });
let subscriber = await connect(persistent);
await subscriber.client.subscribeAsync(topic, { qos: 2 });
assert.deepEqual(await subscriber.receive(), ["retained", 1, true]);
for (const qos of [2, 1, 0]) {
  await publisher.publishAsync(topic, "live", { qos });
  assert.deepEqual(await subscriber.receive(), ["live", qos, false]);
}
await subscriber.client.endAsync();

await publisher.publishAsync(topic, "offline", { qos: 2 });
subscriber = await connect(persistent);
assert.ok(subscriber.connack.sessionPresent);
assert.deepEqual(await subscriber.receive(), ["offline", 2, false]);
publisher.stream.destroy();
assert.deepEqual(await subscriber.receive(), ["gone", 1, false]);
await subscriber.client.endAsync();
console.log("passed");
