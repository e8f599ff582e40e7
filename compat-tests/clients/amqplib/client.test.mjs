// Tests amqplib, with promises and confirm channels.
import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { test } from 'node:test';
import amqp from 'amqplib';
import callbacks from 'amqplib/callback_api';
import { Arrivals, control, name, pause, restartable, tls, url, within, wrongUrl } from '../harness.mjs';

// Opens a connection that is closed when the test ends.
async function openConnection(t, options = '') {
  const connection = await amqp.connect(url + options);
  connection.on('error', () => {});
  t.after(() => connection.close().catch(() => {}));
  return connection;
}

async function openChannel(t) {
  const connection = await openConnection(t);
  const channel = await connection.createConfirmChannel();
  channel.on('error', () => {});
  return channel;
}

async function declareQueue(t, channel, options = {}, label = 'q') {
  const { queue } = await channel.assertQueue(name(label), { durable: true, ...options });
  t.after(async () => {
    const connection = await amqp.connect(url);
    const other = await connection.createChannel();
    await other.deleteQueue(queue);
    await connection.close();
  });
  return queue;
}

async function put(channel, queue, body, options = {}) {
  channel.sendToQueue(queue, Buffer.from(body), { persistent: true, ...options });
  await channel.waitForConfirms();
}

async function consume(channel, queue, options = {}) {
  const arrivals = new Arrivals();
  await channel.consume(queue, arrivals.put, options);
  return arrivals;
}

async function declareWithDeadLetterQueue(t, channel, options = {}) {
  const dead = await declareQueue(t, channel, {}, 'dead');
  const source = await declareQueue(t, channel, { deadLetterExchange: '', deadLetterRoutingKey: dead, ...options }, 'source');
  return [source, dead];
}

test('valid credentials open a connection', async (t) => {
  const connection = await openConnection(t);
  assert.ok(connection.connection.serverProperties.capabilities.publisher_confirms);
});

test('invalid credentials are rejected with 403', async () => {
  await assert.rejects(amqp.connect(wrongUrl), /403|ACCESS_REFUSED/);
});

test('messages are published and consumed over TLS', { skip: !tls && 'not our broker' }, async (t) => {
  const connection = await amqp.connect(tls.url, { ca: [tls.ca] });
  t.after(() => connection.close());
  const channel = await connection.createConfirmChannel();
  const queue = await declareQueue(t, channel);
  await put(channel, queue, Buffer.alloc(1 << 20));
  assert.equal((await (await consume(channel, queue)).take()).content.length, 1 << 20);
  await assert.rejects(amqp.connect(tls.url), /certificate|issuer/i);
});

test('an unknown vhost is refused', async () => {
  await assert.rejects(amqp.connect(`${url.slice(0, url.lastIndexOf('/'))}/nowhere`), /ConnectionClose|NOT.ALLOWED/);
});

test('heartbeats keep an idle connection open', async (t) => {
  const connection = await openConnection(t, '?heartbeat=1');
  let closed = false;
  connection.on('close', () => { closed = true; });
  // Wait longer than the heartbeat timeout of either side.
  await pause(4000);
  assert.equal(closed, false);
  await connection.createChannel();
});

test('the callback API works like the promise API', async (t) => {
  const connection = await new Promise((resolve, reject) => {
    callbacks.connect(url, (error, made) => (error ? reject(error) : resolve(made)));
  });
  t.after(() => connection.close());
  const queue = await new Promise((resolve, reject) => {
    connection.createChannel((failed, channel) => (failed ? reject(failed)
      : channel.assertQueue('', { exclusive: true }, (error, ok) => (error ? reject(error) : resolve(ok.queue)))));
  });
  assert.match(queue, /^amq\.gen-/);
});

test('every publish is confirmed', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  const confirms = [];
  for (let i = 0; i < 100; i += 1) {
    confirms.push(new Promise((resolve, reject) => {
      channel.sendToQueue(queue, Buffer.from('x'), {}, (error) => (error ? reject(error) : resolve()));
    }));
  }
  await within(Promise.all(confirms), 'the confirms');
  assert.equal((await channel.checkQueue(queue)).messageCount, 100);
});

test('a publish to a full queue is nacked', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel, { maxLength: 1, arguments: { 'x-overflow': 'reject-publish' } });
  await put(channel, queue, 'one');
  await assert.rejects(put(channel, queue, 'two'), /nacked/);
});

test('an unroutable mandatory message is returned', async (t) => {
  const channel = await openChannel(t);
  const returns = new Arrivals();
  channel.on('return', returns.put);
  channel.publish('', name('nowhere'), Buffer.from('lost'), { mandatory: true });
  const back = await returns.take('a return');
  assert.deepEqual([back.fields.replyCode, back.fields.replyText, String(back.content)], [312, 'NO_ROUTE', 'lost']);
  await channel.waitForConfirms();
});

test('prefetch limits unacknowledged messages', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  for (const body of 'abc') await put(channel, queue, body);
  await channel.prefetch(2);
  const arrivals = await consume(channel, queue);
  const first = await arrivals.take();
  await arrivals.take();
  await pause(300);
  assert.equal(arrivals.count, 0);
  channel.ack(first);
  assert.equal(String((await arrivals.take()).content), 'c');
});

test('acknowledged messages are removed, and the others are redelivered', async (t) => {
  const connection = await openConnection(t);
  const channel = await connection.createConfirmChannel();
  const queue = await declareQueue(t, channel);
  for (const body of 'abc') await put(channel, queue, body);
  const arrivals = await consume(channel, queue);
  await arrivals.take();
  channel.ack(await arrivals.take(), true);
  await arrivals.take();
  await channel.close();
  const left = await (await consume(await connection.createChannel(), queue)).take();
  assert.deepEqual([String(left.content), left.fields.redelivered], ['c', true]);
});

test('a nacked message is redelivered', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  await put(channel, queue, 'again');
  const arrivals = await consume(channel, queue);
  const first = await arrivals.take();
  assert.equal(first.fields.redelivered, false);
  channel.nack(first, false, true);
  assert.equal((await arrivals.take()).fields.redelivered, true);
});

test('a rejected message is dead-lettered', async (t) => {
  const channel = await openChannel(t);
  const [source, dead] = await declareWithDeadLetterQueue(t, channel);
  await put(channel, source, 'bad');
  channel.reject(await (await consume(channel, source)).take(), false);
  const letter = await (await consume(channel, dead)).take();
  const [death] = letter.properties.headers['x-death'];
  assert.deepEqual([death.reason, death.queue, death.count], ['rejected', source, 1]);
});

test('an expired message is dead-lettered', async (t) => {
  const channel = await openChannel(t);
  const [source, dead] = await declareWithDeadLetterQueue(t, channel, { messageTtl: 100 });
  await put(channel, source, 'late');
  const letter = await (await consume(channel, dead)).take();
  assert.equal(letter.properties.headers['x-first-death-reason'], 'expired');
});

test('an unused queue expires', async (t) => {
  const connection = await openConnection(t);
  const channel = await connection.createChannel();
  const { queue } = await channel.assertQueue(name('brief'), { expires: 200 });
  await pause(1500);
  const other = await connection.createChannel();
  other.on('error', () => {});
  await assert.rejects(other.checkQueue(queue), /404/);
});

test('higher priorities come first', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel, { maxPriority: 10 });
  for (const priority of [1, 9, 5]) await put(channel, queue, String(priority), { priority });
  const arrivals = await consume(channel, queue);
  for (const body of ['9', '5', '1']) assert.equal(String((await arrivals.take()).content), body);
});

test('direct reply-to delivers the reply', async (t) => {
  const [server, client] = [await openChannel(t), await openChannel(t)];
  const queue = await declareQueue(t, server);
  await server.consume(queue, ({ content, properties: { replyTo, correlationId } }) => {
    server.sendToQueue(replyTo, Buffer.from(String(content * 2)), { correlationId });
  }, { noAck: true });
  const replies = await consume(client, 'amq.rabbitmq.reply-to', { noAck: true });
  client.sendToQueue(queue, Buffer.from('21'), { replyTo: 'amq.rabbitmq.reply-to', correlationId: 'one' });
  const reply = await replies.take('a reply');
  assert.deepEqual([String(reply.content), reply.properties.correlationId], ['42', 'one']);
});

test('a durable message survives a restart, and the client receives connection.close', { skip: !restartable && 'not our broker' }, async (t) => {
  const connection = await openConnection(t);
  const channel = await connection.createConfirmChannel();
  const queue = await declareQueue(t, channel);
  await put(channel, queue, 'kept');
  const closed = new Arrivals();
  connection.on('close', closed.put);
  await control('restart');
  assert.match(String(await closed.take('the close')), /320|CONNECTION_FORCED|CONNECTION-FORCED/);
  const again = await openChannel(t);
  assert.equal(String((await (await consume(again, queue)).take()).content), 'kept');
});

test('a durable message survives a kill', { skip: !restartable && 'not our broker' }, async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  await put(channel, queue, 'kept');
  await control('kill');
  const again = await openChannel(t);
  assert.equal(String((await (await consume(again, queue)).take()).content), 'kept');
});

test('a consumer is cancelled when its queue is deleted', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  const arrivals = await consume(channel, queue);
  await (await openChannel(t)).deleteQueue(queue);
  assert.equal(await arrivals.take('the cancel'), null);
});

test('a 16 MiB body arrives intact', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  const body = randomBytes(16 << 20);
  await put(channel, queue, body);
  const message = await (await consume(channel, queue)).take();
  assert.ok(body.equals(message.content));
  channel.ack(message);
});

test('many channels work concurrently', async (t) => {
  const connection = await openConnection(t);
  const first = await connection.createConfirmChannel();
  const queue = await declareQueue(t, first);
  const channels = await Promise.all(Array.from({ length: 500 }, () => connection.createConfirmChannel()));
  await Promise.all(channels.map((channel) => put(channel, queue, 'x')));
  assert.equal((await first.checkQueue(queue)).messageCount, 500);
});

test('names may be unicode', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel, {}, 'очередь-兎');
  const exchange = name('обмен-🐇');
  await channel.assertExchange(exchange, 'topic', { durable: false, autoDelete: true });
  await channel.bindQueue(queue, exchange, 'ключ.*');
  channel.publish(exchange, 'ключ.é', Buffer.from('ü'));
  const { fields, content } = await (await consume(channel, queue)).take();
  assert.deepEqual([fields.exchange, fields.routingKey, String(content)], [exchange, 'ключ.é', 'ü']);
});

test('headers of every type arrive intact', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  const typed = (kind, value) => ({ '!': kind, value });
  const headers = {
    bool: true, byte: typed('byte', -8), short: typed('short', -16), int: typed('int', -32), long: typed('long', -64),
    float: typed('float', 0.5), double: typed('double', 0.25), string: 'text', bytes: Buffer.from([0, 255]), null: null,
    time: typed('timestamp', 1700000000), decimal: typed('decimal', { places: 2, digits: 314 }),
    array: [1, 'two', [true], { k: 'v' }], table: { nested: { deep: 1 } },
  };
  await put(channel, queue, 'x', { headers });
  const got = (await (await consume(channel, queue)).take()).properties.headers;
  assert.deepEqual(got, {
    ...headers, byte: -8, short: -16, int: -32, long: -64, float: 0.5, double: 0.25,
  });
});

test('every property arrives intact', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  const sent = {
    contentType: 'a/b', contentEncoding: 'c', deliveryMode: 2, priority: 3, correlationId: 'd', replyTo: 'e',
    expiration: '60000', messageId: 'f', timestamp: 1700000000, type: 'g', userId: 'guest', appId: 'h',
  };
  await put(channel, queue, 'x', sent);
  const { properties } = await (await consume(channel, queue)).take();
  for (const [key, value] of Object.entries(sent)) assert.equal(properties[key], value, key);
});

test('CC and BCC route to more queues, and the BCC header is removed', async (t) => {
  const channel = await openChannel(t);
  const [one, two, three] = [await declareQueue(t, channel), await declareQueue(t, channel), await declareQueue(t, channel)];
  await put(channel, one, 'x', { CC: two, BCC: [three] });
  for (const queue of [one, two, three]) {
    const { properties } = await channel.get(queue, { noAck: true });
    assert.deepEqual(properties.headers, { CC: [two] });
  }
});

test('basic.get returns one message or none', async (t) => {
  const channel = await openChannel(t);
  const queue = await declareQueue(t, channel);
  assert.equal(await channel.get(queue), false);
  await put(channel, queue, 'one');
  const message = await channel.get(queue);
  assert.equal(String(message.content), 'one');
  channel.ack(message);
});

test('a soft error closes the channel only', async (t) => {
  const connection = await openConnection(t);
  const channel = await connection.createChannel();
  const errors = new Arrivals();
  channel.on('error', errors.put);
  await assert.rejects(channel.checkQueue(name('nowhere')), /404/);
  assert.equal((await errors.take('the error')).code, 404);
  await connection.createChannel();
});
