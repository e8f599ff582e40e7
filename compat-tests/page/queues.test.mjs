// pages/queues.js
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, publish, queue, unique, until, user, visit } from './harness.mjs';

const at = (name) => path`queues/${'/'}/${name}`;
const address = (name) => `#/${at(name)}`;
const messages = async (name) => (await api('GET', at(name)))?.messages;

/** Waits until the list has `count` rows. */
const rows = (page, count) =>
  page.waitForFunction((want) => document.querySelectorAll('[data-testid=table-queues] tbody tr').length === want, count);

/** Expands a collapsed section. */
const expand = async (page, id) => {
  await page.locator(`[data-testid=section-${id}] > summary`).click();
  return page.getByTestId(`section-${id}`);
};

test('the queue list can be searched and sorted', async (t) => {
  const prefix = unique('some');
  for (const [label, count] of [
    ['a', 1],
    ['b', 3],
    ['c', 2],
  ]) {
    await api('PUT', at(`${prefix}.${label}`), { durable: true });
    onCleanup(t, () => api('DELETE', at(`${prefix}.${label}`)));
    for (let left = count; left > 0; left -= 1) await publish(`${prefix}.${label}`, 'x');
  }
  const page = await visit(t, '#/queues');
  await page.getByTestId('search-queues').fill(prefix);
  const names = page.locator('[data-testid=table-queues] tbody a');
  const shown = (...want) =>
    page.waitForFunction(
      (list) =>
        [...document.querySelectorAll('[data-testid=table-queues] tbody a')].map((one) => one.textContent.slice(-1)).join() === list,
      want.join(),
    );
  await shown('a', 'b', 'c');
  await page.locator('th[data-column=messages] button').click();
  await shown('b', 'c', 'a');
  await page.locator('th[data-column=messages] button').click();
  await shown('a', 'c', 'b');
  await page.getByLabel('Regex').check();
  await page.getByTestId('search-queues').fill(`${prefix}.[ab]$`);
  await shown('a', 'b');
  await assertAccessible(page);
  await names.first().click();
  await page.getByRole('heading', { name: `${prefix}.a` }).waitFor();
});

test('search conditions filter queues and can be saved as a view', async (t) => {
  const prefix = unique('conditions');
  for (const [label, count] of [
    ['a', 0],
    ['b', 1],
    ['c', 3],
  ]) {
    await api('PUT', at(`${prefix}.${label}`), { durable: true });
    onCleanup(t, () => api('DELETE', at(`${prefix}.${label}`)));
    for (let left = count; left > 0; left -= 1) await publish(`${prefix}.${label}`, 'x');
  }
  await until(async () => (await messages(`${prefix}.c`)) === 3 && (await messages(`${prefix}.b`)) === 1);
  const page = await visit(t, '#/queues');
  const search = page.getByTestId('search-queues');
  await search.fill(`${prefix} ready>1 consumers=0`);
  await rows(page, 1);
  await page.getByRole('link', { name: `${prefix}.c` }).waitFor();
  await search.fill(`${prefix} type:classic messages<3`);
  await rows(page, 2);
  await page.getByTestId('views-queues').click();
  await page.getByTestId('field-name').last().fill('Small ones');
  await page.getByTestId('submit-view').click();
  await page.getByRole('button', { name: 'Cancel' }).click();
  await search.fill(prefix);
  await rows(page, 3);
  await page.reload();
  await page.getByTestId('views-queues').click();
  await page.getByTestId('view').filter({ hasText: 'Small ones' }).click();
  await rows(page, 2);
  assert.equal(await search.inputValue(), `${prefix} type:classic messages<3`);
});

test('a message can be saved as a template and published again', async (t) => {
  const name = await queue(t, 'template');
  const page = await visit(t, address(name));
  let part = await expand(page, 'queue-publish');
  await part.getByTestId('field-payload').fill('{"again":true}');
  await part.getByTestId('field-headers').getByLabel('Name 1').fill('tenant');
  await part.getByTestId('field-headers').getByLabel('Value 1').fill('t1');
  await part.getByTestId('keep-template').click();
  await page.getByTestId('dialog').getByTestId('field-name').fill('Again');
  await page.getByTestId('submit-template').click();
  await page.getByTestId('dialog').waitFor({ state: 'detached' });
  await page.reload();
  part = page.getByTestId('section-queue-publish');
  await part.getByTestId('template').selectOption('Again');
  await part.getByTestId('submit-publish').click();
  await until(async () => (await messages(name)) === 1);
  const [message] = await api('POST', `${at(name)}/get`, { count: 1, ackmode: 'ack_requeue_true', encoding: 'auto' });
  assert.equal(message.payload, '{"again":true}');
  assert.deepEqual(message.properties.headers, { tenant: 't1' });
  await part.getByTestId('forget-template').click();
  await part.getByTestId('template').waitFor({ state: 'detached' });
});

test('selected columns are remembered, and the table exports as CSV', async (t) => {
  const name = await queue(t, 'csv', { messages: 2 });
  const page = await visit(t, '#/queues');
  await page.getByTestId('search-queues').fill(name);
  await rows(page, 1);
  await page.getByTestId('columns-queues').click();
  await page.getByTestId('dialog').getByLabel('Node', { exact: true }).check();
  await page.getByRole('button', { name: 'Done' }).click();
  await page.reload();
  await page.locator('th[data-column=node]').waitFor();
  await rows(page, 1);
  const download = page.waitForEvent('download');
  await page.getByTestId('csv-queues').click();
  const lines = (await readFile(await (await download).path(), 'utf8')).split('\r\n');
  assert.equal(lines.length, 2);
  assert.match(lines[0], /^\uFEFFName,Node,/);
  assert.ok(lines[1].startsWith(`${name},`));
});

test('selected queues are purged and deleted after a confirmation that counts their messages', async (t) => {
  const prefix = unique('bulk');
  for (const label of ['a', 'b']) {
    await api('PUT', at(`${prefix}.${label}`), { durable: true });
    onCleanup(t, () => api('DELETE', at(`${prefix}.${label}`)));
    await publish(`${prefix}.${label}`, 'x');
  }
  await until(async () => (await messages(`${prefix}.a`)) === 1 && (await messages(`${prefix}.b`)) === 1);
  const page = await visit(t, '#/queues');
  await page.getByTestId('search-queues').fill(prefix);
  await rows(page, 2);
  await page.getByLabel('Select all queues').check();
  await page.getByTestId('action-queues').filter({ hasText: 'Purge' }).click();
  await page.getByTestId('dialog').getByText('2 ready messages').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await messages(`${prefix}.a`)) === 0 && (await messages(`${prefix}.b`)) === 0);
  await page.getByTestId('action-queues').first().waitFor({ state: 'detached' });
  await page.getByLabel(`Select ${prefix}.a`).check();
  await page.getByTestId('action-queues').filter({ hasText: 'Delete' }).click();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', at(`${prefix}.a`))) === null);
  assert.ok(await api('GET', at(`${prefix}.b`)));
});

test('a queue is added with suggested arguments, and a partly filled form survives refreshes', async (t) => {
  const name = unique('added');
  onCleanup(t, () => api('DELETE', at(name)));
  const page = await visit(t, '#/queues', { refresh: 1 });
  const part = await expand(page, 'add-queue');
  await part.getByTestId('field-type').selectOption('quorum');
  await part.getByTestId('field-name').fill(name);
  // Two refreshes of the list must not affect the form or the focus.
  for (let round = 0; round < 2; round += 1) await page.waitForResponse((response) => response.url().includes('/api/queues?'));
  assert.equal(await part.getByTestId('field-name').inputValue(), name);
  assert.ok(await part.getByTestId('field-name').evaluate((input) => input === document.activeElement));
  await part.getByRole('button', { name: 'Message TTL' }).click();
  await part.getByTestId('submit-add-queue').click();
  await part.getByText('The value of x-message-ttl must be a number.').waitFor();
  await part.getByLabel('Value 1').fill('60000');
  await part.getByTestId('submit-add-queue').click();
  await until(() => api('GET', at(name)));
  const made = await api('GET', at(name));
  assert.equal(made.type, 'quorum');
  assert.equal(made.arguments['x-message-ttl'], 60000);
});

test('a rejected declaration shows the broker’s error message', async (t) => {
  const name = await queue(t, 'there');
  const page = await visit(t, '#/queues', { expected: ['400'] });
  const part = await expand(page, 'add-queue');
  await part.getByTestId('field-type').selectOption('quorum');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('submit-add-queue').click();
  await part.getByTestId('form-error').getByText('inequivalent arg').waitFor();
});

test('messages are published, fetched intact, and removed', async (t) => {
  const name = await queue(t, 'messages');
  const page = await visit(t, address(name));
  const publishing = await expand(page, 'queue-publish');
  await publishing.getByTestId('field-payload').fill('{"order":12345678901234567890,"name":"<b>Ada</b>"}');
  await publishing.getByRole('button', { name: 'content_type' }).click();
  await publishing.getByTestId('field-properties').getByLabel('Value 1').fill('application/json');
  await publishing.getByTestId('field-headers').getByLabel('Name 1').fill('tenant');
  await publishing.getByTestId('field-headers').getByLabel('Value 1').fill('t1');
  await publishing.getByTestId('submit-publish').click();
  await until(async () => (await messages(name)) === 1);
  const getting = await expand(page, 'queue-get');
  await getting.getByTestId('submit-get').click();
  const message = getting.getByTestId('message');
  // The payload is shown as text, not HTML, and the large number keeps all its digits.
  await message.getByText('<b>Ada</b>').waitFor();
  await message.getByText('12345678901234567890').waitFor();
  await message.getByText('tenant').waitFor();
  await assertAccessible(page);
  assert.equal(await messages(name), 1);
  await getting.getByTestId('field-ackmode').selectOption('ack_requeue_false');
  await getting.getByTestId('submit-get').click();
  await page.getByTestId('confirm').click();
  await until(async () => (await messages(name)) === 0);
});

test('a queue is bound and unbound', async (t) => {
  const name = await queue(t, 'bound');
  const page = await visit(t, address(name));
  const part = await expand(page, 'queue-bindings');
  await part.locator('[data-testid=add-binding-destination] > summary').click();
  await part.getByTestId('field-other').fill('amq.topic');
  await part.getByTestId('field-routing_key').fill('a/b.#');
  await part.getByTestId('submit-bind-destination').click();
  await part.getByRole('link', { name: 'amq.topic' }).waitFor();
  await part.getByTestId('unbind').click();
  await page.getByTestId('confirm').click();
  await part.getByRole('link', { name: 'amq.topic' }).waitFor({ state: 'detached' });
  assert.equal((await api('GET', `${at(name)}/bindings`)).length, 1);
});

test('messages are moved to another queue, and a mistyped destination is rejected', async (t) => {
  const [from, to] = [await queue(t, 'from', { messages: 3 }), await queue(t, 'to')];
  const page = await visit(t, address(from), { expected: ['404'] });
  const part = await expand(page, 'queue-move');
  await part.getByTestId('field-to').fill(`${to}x`);
  await part.getByTestId('submit-move').click();
  await part.getByTestId('form-error').getByText('does not exist in virtual host').waitFor();
  await part.getByTestId('field-to').fill(to);
  await part.getByTestId('submit-move').click();
  await until(async () => (await messages(to)) === 3 && (await messages(from)) === 0);
});

test('purge and delete confirmations state the number of messages', async (t) => {
  const name = await queue(t, 'gone/with #?&%', { messages: 2 });
  await until(async () => (await messages(name)) === 2);
  const page = await visit(t, address(name), { expected: ['404'] });
  await expand(page, 'queue-delete');
  await page.getByTestId('purge').click();
  await page.getByTestId('dialog').getByText('2 ready messages').waitFor();
  await page.getByRole('button', { name: 'Cancel' }).click();
  assert.equal(await messages(name), 2);
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('2 messages').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Queues and Streams' }).waitFor();
  assert.equal(await api('GET', at(name)), null);
  await page.goto(page.url().split('#')[0] + address(name));
  await page.getByRole('heading', { name: 'Not found' }).waitFor();
});

test('moving messages is not offered without the policymaker tag', async (t) => {
  const name = await queue(t);
  const page = await visit(t, address(name), { as: await user(t, 'management') });
  await page.getByTestId('section-queue-get').waitFor();
  assert.equal(await page.getByTestId('section-queue-move').count(), 0);
});

test('a long list loads and renders only the rows near the scroll position', async (t) => {
  const vhost = unique('long');
  const count = Number(process.env.PAGE_QUEUES ?? 2000);
  await api('PUT', path`vhosts/${vhost}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${vhost}`));
  const name = (at_) => `q${String(at_).padStart(6, '0')}`;
  await api('POST', path`definitions/${vhost}`, {
    queues: Array.from({ length: count }, (_, one) => ({ name: name(one), durable: true, auto_delete: false, arguments: {} })),
  });
  const page = await visit(t, '#/queues');
  const list = page.waitForResponse((response) => response.url().includes(`/api/queues/${vhost}?`));
  const begun = performance.now();
  await page.getByTestId('vhost').selectOption(vhost);
  await (await list).finished();
  // Wait for this column to disappear, because the list for all virtual hosts may have the same length.
  await page.locator('th[data-column=vhost]').waitFor({ state: 'detached' });
  await page.getByText(`${count.toLocaleString('en')} queues`).waitFor();
  t.diagnostic(`${count} queues are listed within ${Math.round(performance.now() - begun)} ms`);
  assert.ok((await page.locator('[data-testid=table-queues] tbody tr').count()) < 120);
  await page.locator('.scroller').evaluate((scroller) => (scroller.scrollTop = scroller.scrollHeight));
  await page.getByRole('link', { name: name(count - 1) }).waitFor();
  await page.locator('.scroller').evaluate((scroller) => (scroller.scrollTop = scroller.scrollHeight / 2));
  await page.getByRole('link', { name: name(count / 2) }).waitFor();
});

test('the queue list fits 1,280 pixels during an outage', async (t) => {
  const vhost = unique('second');
  await api('PUT', path`vhosts/${vhost}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${vhost}`));
  const page = await visit(t, '#/exchanges');
  const details = { rate: 1234 };
  const row = {
    vhost: '/',
    name: 'mqtt-subscription-sensor-kitchenqos1',
    type: 'quorum',
    state: 'minority',
    counts_partial: true,
    durable: true,
    policy: 'retries',
    arguments: { 'x-message-ttl': 1, 'x-dead-letter-exchange': '', 'x-dead-letter-routing-key': 'failed', 'x-trace': true },
    consumers: 2,
    messages: 12_345,
    messages_ready: 12_000,
    messages_unacknowledged: 345,
    messages_delayed: 50,
    message_stats: { publish_details: details, deliver_get_details: details, ack_details: details },
  };
  const json = { items: [row], page: 1, page_count: 1, item_count: 1, filtered_count: 1, total_count: 1 };
  await page.route('**/api/queues?*', (route) => route.fulfill({ json }));
  await page.evaluate(() => (location.hash = '#/queues'));
  await page.getByRole('link', { name: row.name }).waitFor();
  assert.equal(await page.locator('.table-queues .scroller').evaluate((box) => box.scrollWidth - box.clientWidth), 0);
});
