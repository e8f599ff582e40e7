// Tests amqp-connection-manager, which reconnects automatically, repeats its setup and sends buffered messages.
import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { test } from 'node:test';
import amqp from 'amqp-connection-manager';
import { Arrivals, control, name, pause, restartable, tls, until, url, within, wrongUrl } from '../harness.mjs';

const skip = !restartable && 'not our broker';

function createManager(t, urls = [url], options = {}) {
  const manager = amqp.connect(urls, { reconnectTimeInSeconds: 0.1, ...options });
  manager.cleanups = [];
  t.after(async () => {
    for (const clean of manager.cleanups) await clean();
    await manager.close();
  });
  return manager;
}

// Creates a channel whose setup function declares a new queue.
async function channelWithQueue(t, manager, options = {}, label = 'q') {
  const queue = name(label);
  const channel = manager.createChannel({
    setup: (ch) => ch.assertQueue(queue, { durable: true, ...options }),
  });
  channel.on('error', () => {});
  await within(channel.waitForConnect(), 'the channel');
  manager.cleanups.push(async () => {
    // Cancel first, because the library would resubscribe a consumer whose queue is deleted.
    await channel.cancelAll();
    await channel.deleteQueue(queue);
  });
  return { channel, queue };
}

async function consume(channel, queue, options = {}) {
  const arrivals = new Arrivals();
  await channel.consume(queue, arrivals.put, options);
  return arrivals;
}

test('valid credentials open a connection', async (t) => {
  const manager = createManager(t);
  await within(new Promise((resolve) => { manager.once('connect', resolve); }), 'the connection');
  assert.ok(manager.isConnected());
});

test('invalid credentials are rejected, and the next URL is tried', async (t) => {
  const failures = new Arrivals();
  const manager = createManager(t, [wrongUrl, url]);
  manager.on('connectFailed', ({ err }) => failures.put(String(err)));
  assert.match(await failures.take('the refusal'), /403|ACCESS_REFUSED/);
  await until(() => manager.isConnected());
});

test('connects over TLS', { skip: !tls && 'not our broker' }, async (t) => {
  const manager = createManager(t, [tls.url], { connectionOptions: { ca: [tls.ca] } });
  const { channel, queue } = await channelWithQueue(t, manager);
  await channel.sendToQueue(queue, Buffer.from('secret'));
  assert.equal(String((await (await consume(channel, queue, { noAck: true })).take()).content), 'secret');
});

test('heartbeats keep an idle connection open', async (t) => {
  const manager = createManager(t, [url], { heartbeatIntervalInSeconds: 1 });
  await within(manager.connect(), 'the connection');
  let lost = false;
  manager.on('disconnect', () => { lost = true; });
  await pause(4000);
  assert.equal(lost, false);
});

test('every publish is confirmed', async (t) => {
  const { channel, queue } = await channelWithQueue(t, createManager(t));
  const confirms = Array.from({ length: 100 }, () => channel.sendToQueue(queue, Buffer.from('x')));
  await within(Promise.all(confirms), 'the confirms');
  assert.equal((await channel.checkQueue(queue)).messageCount, 100);
});

test('a publish to a full queue is nacked', async (t) => {
  const limit = { maxLength: 1, arguments: { 'x-overflow': 'reject-publish' } };
  const { channel, queue } = await channelWithQueue(t, createManager(t), limit);
  await channel.sendToQueue(queue, Buffer.from('one'));
  await assert.rejects(channel.sendToQueue(queue, Buffer.from('two')), /nacked/);
});

test('an unroutable mandatory message is returned', async (t) => {
  const manager = createManager(t);
  const returns = new Arrivals();
  const channel = manager.createChannel({ setup: async (ch) => { ch.on('return', returns.put); } });
  await within(channel.waitForConnect(), 'the channel');
  await channel.publish('', name('nowhere'), Buffer.from('lost'), { mandatory: true });
  assert.equal((await returns.take('a return')).fields.replyText, 'NO_ROUTE');
});

test('prefetch limits unacknowledged messages, and ack and nack release them', async (t) => {
  const { channel, queue } = await channelWithQueue(t, createManager(t));
  for (const body of 'abc') await channel.sendToQueue(queue, Buffer.from(body));
  const arrivals = await consume(channel, queue, { prefetch: 2 });
  const first = await arrivals.take();
  const second = await arrivals.take();
  await pause(300);
  assert.equal(arrivals.count, 0);
  channel.ack(first);
  assert.equal(String((await arrivals.take()).content), 'c');
  channel.nack(second, false, true);
  const again = await arrivals.take();
  assert.deepEqual([String(again.content), again.fields.redelivered], ['b', true]);
});

test('rejected and expired messages are dead-lettered', async (t) => {
  const manager = createManager(t);
  const { channel, queue: dead } = await channelWithQueue(t, manager, {}, 'dead');
  const options = { deadLetterExchange: '', deadLetterRoutingKey: dead };
  const rejecting = await channelWithQueue(t, manager, options, 'reject');
  const expiring = await channelWithQueue(t, manager, { ...options, messageTtl: 100 }, 'expire');
  const letters = await consume(channel, dead, { noAck: true });
  await expiring.channel.sendToQueue(expiring.queue, Buffer.from('late'));
  assert.equal((await letters.take()).properties.headers['x-first-death-reason'], 'expired');
  await rejecting.channel.sendToQueue(rejecting.queue, Buffer.from('bad'));
  const bad = await (await consume(rejecting.channel, rejecting.queue)).take();
  rejecting.channel.nack(bad, false, false);
  assert.equal((await letters.take()).properties.headers['x-first-death-reason'], 'rejected');
});

test('higher priorities come first', async (t) => {
  const { channel, queue } = await channelWithQueue(t, createManager(t), { maxPriority: 10 });
  for (const priority of [1, 9, 5]) await channel.sendToQueue(queue, Buffer.from(String(priority)), { priority });
  const arrivals = await consume(channel, queue, { noAck: true });
  for (const body of ['9', '5', '1']) assert.equal(String((await arrivals.take()).content), body);
});

test('JSON channels encode message bodies', async (t) => {
  const manager = createManager(t);
  const queue = name('json');
  const channel = manager.createChannel({
    json: true,
    setup: (ch) => ch.assertQueue(queue, { durable: false, autoDelete: true }),
  });
  await channel.sendToQueue(queue, { text: 'ü', number: 1 });
  const message = await (await consume(channel, queue, { noAck: true })).take();
  assert.deepEqual(JSON.parse(message.content), { text: 'ü', number: 1 });
});

test('direct reply-to delivers the reply', async (t) => {
  const manager = createManager(t);
  const { channel: server, queue } = await channelWithQueue(t, manager);
  await server.consume(queue, ({ properties: { replyTo, correlationId } }) => {
    server.publish('', replyTo, Buffer.from('42'), { correlationId });
  }, { noAck: true });
  const replies = new Arrivals();
  const client = manager.createChannel({
    setup: (ch) => ch.consume('amq.rabbitmq.reply-to', replies.put, { noAck: true }),
  });
  await within(client.waitForConnect(), 'the channel');
  await client.publish('', queue, Buffer.from('21'), { replyTo: 'amq.rabbitmq.reply-to', correlationId: 'one' });
  assert.equal((await replies.take('a reply')).properties.correlationId, 'one');
});

for (const command of ['restart', 'kill']) {
  test(`after a ${command} the setup is repeated, consumers resume, and buffered messages are sent`, { skip }, async (t) => {
    const manager = createManager(t);
    const { channel, queue } = await channelWithQueue(t, manager);
    const arrivals = await consume(channel, queue, { noAck: true });
    await channel.sendToQueue(queue, Buffer.from('before'));
    assert.equal(String((await arrivals.take()).content), 'before');
    const lost = new Promise((resolve) => { manager.once('disconnect', resolve); });
    const back = control(command);
    await within(lost, 'the loss of the connection');
    const waiting = channel.sendToQueue(queue, Buffer.from('meanwhile'));
    await within(Promise.all([waiting, back]), 'the confirm of the buffered message');
    let next = await arrivals.take();
    // A message sent just before the kill may be redelivered, because the node had no time to record the delivery.
    if (command === 'kill' && next.fields.redelivered) next = await arrivals.take();
    assert.equal(String(next.content), 'meanwhile');
  });
}

test('a consumer is cancelled when its queue is deleted', async (t) => {
  const manager = createManager(t);
  const { channel, queue } = await channelWithQueue(t, manager);
  const arrivals = new Arrivals();
  await channel.addSetup((ch) => ch.consume(queue, arrivals.put));
  await (await channelWithQueue(t, manager)).channel.deleteQueue(queue);
  assert.equal(await arrivals.take('the cancel'), null);
});

test('a 16 MiB body arrives intact', async (t) => {
  const { channel, queue } = await channelWithQueue(t, createManager(t));
  const body = randomBytes(16 << 20);
  await channel.sendToQueue(queue, body);
  const message = await (await consume(channel, queue, { noAck: true })).take();
  assert.ok(body.equals(message.content));
});

test('many channels work concurrently', async (t) => {
  const manager = createManager(t);
  const { channel, queue } = await channelWithQueue(t, manager);
  const channels = Array.from({ length: 200 }, () => manager.createChannel());
  await within(Promise.all(channels.map((each) => each.sendToQueue(queue, Buffer.from('x')))), 'the confirms');
  assert.equal((await channel.checkQueue(queue)).messageCount, 200);
});

test('Unicode names and nested headers arrive intact', async (t) => {
  const { channel, queue } = await channelWithQueue(t, createManager(t), {}, 'очередь-兎');
  const exchange = name('обмен-🐇');
  await channel.assertExchange(exchange, 'topic', { durable: false, autoDelete: true });
  await channel.bindQueue(queue, exchange, 'ключ.*');
  const headers = { text: 'ü', number: -5, yes: true, list: [1, 'two'], table: { deep: { er: 1.5 } }, none: null };
  await channel.publish(exchange, 'ключ.é', Buffer.from('x'), { headers });
  const { fields, properties } = await (await consume(channel, queue, { noAck: true })).take();
  assert.deepEqual([fields.routingKey, fields.exchange], ['ключ.é', exchange]);
  assert.deepEqual(properties.headers, headers);
});
