// pages/exchanges.js and lib/routing.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { traceRoute } from '../../src/management/page/lib/routing.js';
import { assertAccessible, api, onCleanup, path, queue, waitForToast, unique, until, user, visit } from './harness.mjs';

const at = (name) => path`exchanges/${'/'}/${name}`;
const address = (name) => `#/${at(name)}`;

/** Declares an exchange that is deleted when the test ends. */
async function exchange(t, type, options = {}) {
  const name = unique(type);
  await api('PUT', at(name), { type, durable: true, ...options });
  onCleanup(t, () => api('DELETE', at(name)));
  return name;
}

const bind = (from, to, routing_key, args = {}, kind = 'q') =>
  api('POST', path`bindings/${'/'}/e/${from}/${kind}/${to}`, { routing_key, arguments: args });

const expand = async (page, id) => {
  await page.locator(`[data-testid=section-${id}] > summary`).click();
  return page.getByTestId(`section-${id}`);
};

test('an exchange is added, listed and deleted', async (t) => {
  const name = unique('added');
  onCleanup(t, () => api('DELETE', at(name)));
  const page = await visit(t, '#/exchanges');
  const part = await expand(page, 'add-exchange');
  await part.getByTestId('field-name').fill('amq.mine');
  await part.getByTestId('submit-add-exchange').click();
  await part.getByText('are reserved').waitFor();
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-type').selectOption('topic');
  await part.getByRole('button', { name: 'Alternate exchange' }).click();
  await part.getByLabel('Value 1').fill('amq.fanout');
  await part.getByTestId('submit-add-exchange').click();
  await until(() => api('GET', at(name)));
  const made = await api('GET', at(name));
  assert.deepEqual([made.type, made.durable, made.arguments], ['topic', true, { 'alternate-exchange': 'amq.fanout' }]);
  await page.getByTestId('search-exchanges').fill(name);
  await page.getByTestId('count-exchanges').getByText('1 of').waitFor();
  await assertAccessible(page);
  await page.getByLabel(`Select ${name}`).check();
  await page.getByTestId('action-exchanges').click();
  await page.getByTestId('dialog').getByText('publishing to them will fail').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', at(name))) === null);
});

test('an exchange can be bound, published to with headers, and deleted after a confirmation that counts its bindings', async (t) => {
  const [name, to] = [await exchange(t, 'direct'), await queue(t, 'bound')];
  const page = await visit(t, address(name), { expected: ['404'] });
  const outgoing = page.getByTestId('section-exchange-source');
  await outgoing.locator('[data-testid=add-binding-source] > summary').click();
  await outgoing.getByTestId('field-other').fill(to);
  await outgoing.getByTestId('field-routing_key').fill('key');
  await outgoing.getByTestId('submit-bind-source').click();
  await outgoing.getByRole('link', { name: to }).waitFor();
  const publishing = await expand(page, 'exchange-publish');
  await publishing.getByTestId('field-routing_key').fill('key');
  const headers = publishing.getByTestId('field-headers');
  for (const row of [1, 2]) {
    await headers.getByLabel(`Name ${row}`).fill(`h${row}`);
    await headers.getByLabel(`Value ${row}`).fill(`v${row}`);
  }
  await publishing.getByTestId('submit-publish').click();
  await waitForToast(page, 'Message published.');
  const [message] = await api('POST', `${path`queues/${'/'}/${to}`}/get`, { count: 1, ackmode: 'ack_requeue_false', encoding: 'auto' });
  assert.deepEqual(message.properties.headers, { h1: 'v1', h2: 'v2' });
  await assertAccessible(page);
  await expand(page, 'exchange-delete');
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('1 binding').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Exchanges' }).waitFor();
  assert.equal(await api('GET', at(name)), null);
});

test('the routing test explains routes through exchange bindings and an alternate exchange', async (t) => {
  const [fallback, last] = [await exchange(t, 'fanout'), await exchange(t, 'headers')];
  const first = await exchange(t, 'topic', { arguments: { 'alternate-exchange': fallback } });
  const [eu, kept] = [await queue(t, 'eu'), await queue(t, 'kept')];
  await bind(first, eu, 'order.eu.*');
  await bind(fallback, last, '', {}, 'e');
  await bind(last, kept, '', { 'x-match': 'all', tenant: 'a' });
  const page = await visit(t, address(first));
  const part = await expand(page, 'exchange-routing');
  const answer = part.getByTestId('route');
  await part.getByTestId('field-key').fill('order.eu.new');
  await part.getByTestId('submit-route').click();
  await answer.getByRole('link', { name: eu }).waitFor();
  await part.getByTestId('field-key').fill('order.us.new');
  await part.getByTestId('submit-route').click();
  await answer.getByText('unroutable').waitFor();
  await part.getByText('word 2 is “us”, not “eu”').waitFor();
  await part.getByText('header tenant is missing').waitFor();
  await part.getByLabel('Name 1').fill('tenant');
  await part.getByLabel('Value 1').fill('a');
  await part.getByTestId('submit-route').click();
  await answer.getByRole('link', { name: kept }).waitFor();
  await assertAccessible(page);
  assert.equal((await api('GET', path`queues/${'/'}/${kept}`)).messages, 0);
});

test('the default exchange routes only to the queue with the exact name', async (t) => {
  const name = await queue(t, 'Named.*');
  const page = await visit(t, address('amq.default'));
  const part = await expand(page, 'exchange-routing');
  await part.getByTestId('field-key').fill(name.toLowerCase());
  await part.getByTestId('submit-route').click();
  await part.getByTestId('route').getByText('unroutable').waitFor();
  await part.getByTestId('field-key').fill(name);
  await part.getByTestId('submit-route').click();
  await part.getByTestId('route').getByRole('link', { name }).waitFor();
  assert.equal(await page.getByTestId('section-exchange-delete').count(), 0);
});

test('the routing test agrees with the broker', async (t) => {
  const arguments_ = [
    {},
    { a: '1' },
    { a: '1', b: 2 },
    { 'x-match': 'any', a: '1', b: 2 },
    { 'x-match': 'any' },
    { 'x-c': true },
    { 'x-match': 'all-with-x', 'x-c': true },
  ];
  const headers = [{}, { a: '1' }, { b: 2 }, { a: 1, b: 2 }, { a: '1', b: 2, 'x-c': true }];
  const keys = ['', '#', '*', 'a', 'a.b', 'a.*', '*.b', 'a.#', '#.b', '*.#', 'a.#.b', '#.#', 'a.', '.'];
  for (const [type, bindings, messages] of [
    ['topic', keys.map((key) => [key, {}]), ['', 'a', 'b', 'a.b', 'a.c.b', 'a.', '.', 'c.b'].map((key) => ({ key, headers: {} }))],
    ['headers', arguments_.map((args) => ['', args]), headers.map((some) => ({ key: '', headers: some }))],
    ['direct', ['', 'a', 'b'].map((key) => [key, {}]), ['', 'a', 'c'].map((key) => ({ key, headers: { CC: ['b'] } }))],
  ]) {
    const name = await exchange(t, type);
    const queues = [];
    for (const [key, args] of bindings) {
      const to = await queue(t, type);
      await bind(name, to, key, args);
      queues.push(to);
    }
    const expected = new Map(queues.map((to) => [to, []]));
    const read = async () => ({ type, bindings: await api('GET', `${at(name)}/bindings/source`) });
    for (const [number, message] of messages.entries()) {
      const { queues: found } = await traceRoute(name, message, read);
      for (const to of found.keys()) expected.get(to).push(String(number));
      await api('POST', `${at(name)}/publish`, {
        routing_key: message.key,
        payload: String(number),
        payload_encoding: 'string',
        properties: { headers: message.headers },
      });
    }
    for (const [index, to] of queues.entries()) {
      const got = await api('POST', `${path`queues/${'/'}/${to}`}/get`, { count: 100, ackmode: 'ack_requeue_false', encoding: 'auto' });
      assert.deepEqual(
        got.map(({ payload }) => payload),
        expected.get(to),
        `${type} ${JSON.stringify(bindings[index])}`,
      );
    }
  }
});

test('a management user can publish and test routing', async (t) => {
  const name = await exchange(t, 'fanout');
  const page = await visit(t, address(name), { as: await user(t, 'management') });
  await page.getByTestId('section-exchange-publish').waitFor();
  await expand(page, 'exchange-routing');
  await page.getByTestId('submit-route').click();
  await page.getByTestId('route').getByText('unroutable').waitFor();
});

test('bindings show an empty argument value, and a failed binding names the missing exchange', async (t) => {
  const [name, missing] = [await queue(t, 'bound'), unique('missing')];
  await api('POST', path`bindings/${'/'}/e/amq.headers/q/${name}`, { arguments: { region: '' } });
  const page = await visit(t, `#/${path`queues/${'/'}/${name}`}`, { expected: ['404'] });
  await page.locator('.section > summary').filter({ hasText: 'Bindings' }).click();
  await page.getByTestId('table-bindings-destination').getByText('region ""').waitFor();
  const form = page.getByTestId('add-binding-destination');
  await form.locator('summary').first().click();
  await form.getByTestId('field-other').fill(missing);
  await form.getByTestId('submit-bind-destination').click();
  await form.getByText(`Exchange ${missing} does not exist`).waitFor();
});
