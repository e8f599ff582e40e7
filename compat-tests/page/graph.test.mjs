// pages/graph.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, client, isLeveret, onCleanup, path, queue, navigate, unique, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret delays messages in a queue';

/** Creates a virtual host with these definitions. It is deleted when the test ends. */
async function vhost(t, definitions) {
  const name = unique('graph');
  await api('PUT', path`vhosts/${name}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${name}`));
  await api('POST', path`definitions/${name}`, definitions);
  return name;
}

const exchange = (name, type, args = {}) => ({ name, type, durable: true, auto_delete: false, internal: false, arguments: args });
const binding = (source, destination, routing_key = '') => ({ source, destination, destination_type: 'queue', routing_key, arguments: {} });
const queueDefinition = (name, args = {}) => ({ name, durable: true, auto_delete: false, arguments: args });

test('the graph connects exchanges to queues and highlights dead ends', async (t) => {
  const name = await vhost(t, {
    exchanges: [exchange('orders', 'topic'), exchange('forgotten', 'direct'), exchange('again', 'fanout')],
    queues: [
      queueDefinition('eu', { 'x-dead-letter-exchange': 'again' }),
      queueDefinition('later'),
      queueDefinition('lost', { 'x-dead-letter-exchange': 'typo' }),
    ],
    bindings: [binding('orders', 'eu', 'order.eu.#'), binding('again', 'later')],
  });
  await queue(t, 'elsewhere');
  const page = await visit(t, '#/graph');
  const graph = page.getByTestId('graph');
  // Objects with the same name are labelled with their virtual host.
  for (const one of [name, '/']) await graph.getByRole('link', { name: new RegExp(`^.AMQP default. direct.* · ${one}$`) }).waitFor();
  await navigate(page, () => page.getByTestId('vhost').selectOption(name));
  await graph.getByText('order.eu.#').waitFor();
  await graph.getByRole('link', { name: 'forgotten no bindings' }).waitFor();
  await graph.getByRole('link', { name: 'typo missing' }).waitFor();
  await assertAccessible(page);
  // A search keeps the matches and everything connected to them, here through a dead letter exchange.
  await page.getByTestId('search-graph').fill('orders');
  await graph.getByRole('link', { name: 'forgotten' }).waitFor({ state: 'detached' });
  assert.deepEqual((await graph.locator('.spot b').allTextContents()).sort(), ['again', 'eu', 'later', 'orders']);
  await page.getByTestId('search-graph').fill('');
  await page.getByTestId('dead-ends').check();
  await graph.getByRole('link', { name: 'orders' }).waitFor({ state: 'detached' });
  await graph.getByRole('link', { name: 'forgotten' }).click();
  await page.getByRole('heading', { name: 'forgotten' }).waitFor();
});

test('a consumer appears after its queue and links to its connection', async (t) => {
  const [name, prefix] = [await queue(t, 'consumed'), unique('reader').replace(/\d+/g, 'x')];
  const channel = await (await client(t, prefix)).createChannel();
  await channel.consume(name, () => {});
  const page = await visit(t, '#/graph', { refresh: 1 });
  await page.getByTestId('search-graph').fill(name);
  await page
    .getByTestId('graph')
    .getByRole('link', { name: `${prefix} 1 consumer` })
    .click();
  await page.getByRole('heading', { name: prefix }).waitFor();
});

test('with 500 objects, similar queues collapse into one expandable box', async (t) => {
  const exchanges = Array.from({ length: 20 }, (_, at) => exchange(`service.${at}`, 'topic'));
  const queues = Array.from({ length: 480 }, (_, at) => queueDefinition(`worker.${at % 20}.${Math.floor(at / 20)}`));
  const bindings = queues.map(({ name }) => binding(`service.${name.split('.')[1]}`, name, name));
  const name = await vhost(t, { exchanges, queues, bindings });
  const page = await visit(t, '#/graph');
  await navigate(page, () => page.getByTestId('vhost').selectOption(name));
  const boxes = page.getByTestId('graph').getByRole('button', { name: '24 queues' });
  const waitForBoxes = (count) => page.waitForFunction((want) => document.querySelectorAll('.spot').length === want, count);
  await waitForBoxes(40);
  assert.equal(await boxes.count(), 20);
  await boxes.filter({ hasText: 'worker.7…' }).click();
  await page.getByTestId('graph').getByRole('link', { name: 'worker.7.23' }).waitFor();
  await waitForBoxes(64);
  await assertAccessible(page);
});

test('a queue with only delayed messages is not drawn as empty', { skip }, async (t) => {
  const name = await vhost(t, { queues: [queueDefinition('reminders')] });
  await api('POST', path`exchanges/${name}/amq.default/publish`, {
    routing_key: 'reminders',
    payload: 'x',
    payload_encoding: 'string',
    properties: { headers: { 'x-delay': 3_600_000 } },
  });
  const page = await visit(t, '#/graph', { refresh: 1 });
  await navigate(page, () => page.getByTestId('vhost').selectOption(name));
  await page
    .getByTestId('graph')
    .getByRole('link', { name: /1 delayed/ })
    .waitFor();
});
