// The JavaScript stream client with batches, deduplication, filtering, offset tracking, a single active consumer and a super stream.
//
// Arguments: the port, and a name for the streams.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import rabbit from "rabbitmq-stream-js-client";

const [port, name] = process.argv.slice(2);
const [GZIP, first] = [1, rabbit.Offset.first()];
const client = await rabbit.connect({ hostname: "127.0.0.1", port: Number(port), username: "guest", password: "guest", vhost: "/" });
const numbers = (from, to) => Array.from({ length: to - from }, (_, index) => from + index);
const encode = (number) => Buffer.from(String(number));

function collector() {
  const found = [];
  const take = async (count) => {
    while (found.length < count) await sleep(10);
    return found.splice(0);
  };
  return [(message) => void found.push(Number(message.content)), take];
}

async function batchesAndOffsets(stream) {
  await client.createStream({ stream });
  const [publisher, [handle, take]] = [await client.declarePublisher({ stream }), collector()];
  const messages = (from, to) => numbers(from, to).map((number) => ({ content: encode(number) }));
  await publisher.sendSubEntries(messages(0, 50));
  await publisher.sendSubEntries(messages(50, 100), GZIP);
  const consumer = await client.declareConsumer({ stream, offset: first, consumerRef: "reader" }, handle);
  assert.deepEqual(await take(100), numbers(0, 100));
  await consumer.storeOffset(42n);
  assert.equal(await consumer.queryOffset(), 42n);
}

async function deduplicationAndFiltering(stream) {
  await client.createStream({ stream });
  const parity = (message) => message.applicationProperties.parity;
  const [publisher, [handle, take]] = [await client.declarePublisher({ stream, publisherRef: "writer" }, parity), collector()];
  for (const number of [...numbers(1, 50), ...numbers(1, 100)]) {
    await publisher.basicSend(BigInt(number), encode(number), { applicationProperties: { parity: String(number % 2) } });
  }
  const filter = { values: ["1"], matchUnfiltered: false, postFilterFunc: (message) => parity(message) === "1" };
  await client.declareConsumer({ stream, offset: first, filter }, handle);
  assert.deepEqual(await take(50), numbers(0, 50).map((number) => 2 * number + 1));
  assert.equal(await publisher.getLastPublishingId(), 99n);
}

async function singleActiveConsumer(stream) {
  await client.createStream({ stream });
  await (await client.declarePublisher({ stream })).send(encode(7));
  const [members, options] = [[collector(), collector()], { stream, offset: first, singleActive: true, consumerRef: "group" }];
  const active = await client.declareConsumer(options, members[0][0]);
  await client.declareConsumer(options, members[1][0]);
  assert.deepEqual([await members[0][1](1), await members[1][1](0)], [[7], []]);
  await client.closeConsumer(active.extendedId);
  assert.deepEqual(await members[1][1](1), [7]);
}

async function superStream(superStream) {
  await client.createSuperStream({ streamName: superStream }, undefined, 3);
  const [publisher, [handle, take]] = [await client.declareSuperStreamPublisher({ superStream }, (content) => content), collector()];
  for (const number of numbers(0, 100)) await publisher.send(encode(number), {});
  await client.declareSuperStreamConsumer({ superStream, consumerRef: "group", offset: first }, handle);
  assert.deepEqual((await take(100)).sort((a, b) => a - b), numbers(0, 100));
}

await batchesAndOffsets(`${name}-batches`);
await deduplicationAndFiltering(`${name}-filtered`);
await singleActiveConsumer(`${name}-single`);
await superStream(name);
await client.close();
console.log("passed");
process.exit(0);
