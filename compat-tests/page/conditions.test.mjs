// lib/filter.js and lib/table.js: conditions in the search of a long list.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, assertAccessible, client, isLeveret, path, queue, unique, until, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret evaluates search conditions';

/** Types into the search field, and returns the query parameters of the resulting request. */
async function search(page, id, text) {
  const last = text.split(/[ =~<>]/).at(-1);
  const sent = page.waitForRequest((request) => new URL(request.url()).searchParams.get('filter')?.endsWith(last));
  await page.getByTestId(`search-${id}`).fill(text);
  return new URL((await sent).url()).searchParams;
}

test('the broker evaluates search conditions, and only the visible page is loaded', { skip }, async (t) => {
  const prefix = unique('chosen');
  const names = [await queue(t, `${prefix}.a`, { messages: 3 }), await queue(t, `${prefix}.b`)];
  const page = await visit(t, '#/queues');
  const sent = await search(page, 'queues', `ready>2 consumers=0 ${prefix}`);
  assert.equal(sent.get('filter').replace('vhost,', ''), `messages_ready>2 consumers=0 name,type,policy,state~${prefix}`);
  assert.equal(sent.get('page_size'), '100');
  const rows = page.getByTestId('table-queues').locator('tbody tr');
  await page.getByTestId('count-queues').getByText('1 of').waitFor();
  await rows.getByRole('link', { name: names[0] }).waitFor();
  // An incomplete condition is ignored.
  await page.getByTestId('search-queues').fill(`ready> ${prefix}`);
  await rows.getByRole('link', { name: names[1] }).waitFor();
  assert.equal(await rows.count(), 2);
  await assertAccessible(page);
});

test('search conditions also work for connections, channels and exchanges', { skip }, async (t) => {
  const prefix = unique('app');
  const connection = await client(t, prefix);
  const channel = await connection.createChannel();
  await channel.prefetch(77);
  const page = await visit(t, '#/connections');
  await search(page, 'connections', `user!=unknown client=${prefix}`);
  await page
    .getByTestId('count-connections')
    .getByText('1 of')
    .or(page.getByText('1 connection', { exact: true }))
    .waitFor();
  await page.getByRole('link', { name: prefix, exact: true }).waitFor();
  await page.evaluate(() => (location.hash = '#/channels'));
  await page.getByTestId('search-channels').waitFor();
  const sent = await search(page, 'channels', 'unacked=0 unconfirmed<1');
  assert.equal(sent.get('filter'), 'messages_unacknowledged=0 messages_unconfirmed<1');
  await page.evaluate(() => (location.hash = '#/exchanges'));
  await page.getByTestId('search-exchanges').waitFor();
  await search(page, 'exchanges', 'type=headers name~match');
  const links = page.getByTestId('table-exchanges').getByRole('link');
  await until(async () => (await links.allTextContents()).every((name) => name === 'amq.match'), 'only that one is listed');
  await links.first().waitFor();
});

test('in a very long list, the broker searches every column that is shown', { skip }, async (t) => {
  const name = unique('sensor-kitchen');
  await client(t, name);
  const paused = await queue(t, `${name}.a`);
  await api('PUT', path`queues/%2F/${paused}/pause`);
  const limited = await queue(t, `${name}.b`, { arguments: { 'x-max-length': 1 } });
  const page = await visit(t, '#/connections');
  // The list requests one row to learn its length.
  await page.route(
    (url) => url.searchParams.get('page_size') === '1',
    (route) => route.fulfill({ json: { items: [], filtered_count: 50_000, total_count: 50_000 } }),
  );
  await search(page, 'connections', name);
  await page.getByRole('link', { name, exact: true }).waitFor();
  await search(page, 'connections', `${name} absent`);
  await page.getByText('No connections match').waitFor();
  await page.evaluate(() => (location.hash = '#/queues'));
  await search(page, 'queues', `paused ${name}`);
  await page.getByTestId('count-queues').getByText(/^1 of/).waitFor();
  await page.getByRole('link', { name: paused }).waitFor();
  await page.getByLabel(`Select ${paused}`).check();
  // Only the browser knows the text of a badge.
  await search(page, 'queues', `${name} Lim`);
  await page.getByTestId('search-all-text').click();
  await page.getByRole('link', { name: limited }).waitFor();
  await page.getByText('1 selected, 1 of them in an earlier search').waitFor();
});

test('words beside a condition can match a badge', { skip }, async (t) => {
  const name = await queue(t, 'limited', { arguments: { 'x-dead-letter-exchange': 'amq.direct' } });
  const page = await visit(t, '#/queues');
  await search(page, 'queues', `consumers=0 ${name} DLX`);
  await page.getByTestId('search-all-text').click();
  await page.getByRole('link', { name }).waitFor();
});

test('plain words find a queue by a column other than its name', async (t) => {
  const name = await queue(t, 'typed', { arguments: { 'x-queue-type': 'stream' } });
  const page = await visit(t, '#/queues');
  await page.getByTestId('search-queues').fill('x-queue-type');
  await page.getByTestId('count-queues').getByText(/^0 of/).waitFor();
  await page.getByTestId('search-queues').fill('stream');
  await page.getByRole('link', { name }).waitFor();
});

test('a list that is searched in the browser matches the text that its cells show', async (t) => {
  const page = await visit(t, '#/exchanges');
  const connections = [
    { name: 'first', state: 'running', held: 'maintenance' },
    { name: 'second', state: 'running' },
  ];
  await page.route('**/api/connections', (route) => route.fulfill({ json: connections.map((one) => ({ ...one, user: 'app' })) }));
  await page.evaluate(() => (location.hash = '#/connections?by=user&of=app'));
  await page.getByTestId('search-connections').fill('publishing blocked');
  await page.getByTestId('count-connections').getByText('1 of 2').waitFor();
  await page.getByRole('link', { name: 'first' }).waitFor();
});

/** Opens a list for which the API returns these rows. */
async function visitList(t, list, rows) {
  const page = await visit(t, '#/exchanges', { refresh: 0 });
  const paged = { items: rows.slice(0, 100), total_count: rows.length, filtered_count: rows.length };
  await page.route(
    (url) => url.pathname.endsWith(`/api/${list}`),
    (route) => route.fulfill({ json: route.request().url().includes('page=') ? paged : rows }),
  );
  await page.evaluate((hash) => (location.hash = hash), `#/${list}`);
  return page;
}

const LONG_NAME = 'warehouse_inventory_service_eu_west';
const CLIENTS = [
  { user_provided_name: `${LONG_NAME}_worker`, user: 'billing' },
  { client_properties: { client_id: `${LONG_NAME}_sensor` } },
  { container_id: `${LONG_NAME}_bridge` },
];
const connectionRow = (at) => ({
  name: `10.0.0.1:${40_000 + at} -> 10.0.0.2:5672`,
  user: 'app',
  state: 'running',
  protocol: 'AMQP 0-9-1',
  ...CLIENTS[at],
});
const queueRow = (at) => ({
  vhost: '/',
  name: `${LONG_NAME}_${LONG_NAME}_${at}`,
  type: 'quorum',
  state: 'running',
  policy: 'retries',
  messages_delayed: 50,
});

test('plain words find a connection by its user, client ID or container ID', async (t) => {
  const page = await visitList(t, 'connections', [0, 1, 2].map(connectionRow));
  for (const [word, name] of [
    ['billing', '_worker'],
    ['sensor', '_sensor'],
    ['bridge', '_bridge'],
  ]) {
    await page.getByTestId('search-connections').fill(word);
    await page.getByTestId('count-connections').getByText('1 of 3').waitFor();
    await page.getByRole('link', { name }).waitFor();
  }
});

for (const [list, row, column] of [
  ['connections', connectionRow, 'To client'],
  ['queues', queueRow, 'Delayed'],
])
  for (const length of [3, 200])
    test(`the column ${column} is in view in a list of ${length} ${list} with long names`, { skip }, async (t) => {
      const page = await visitList(
        t,
        list,
        Array.from({ length }, (_, at) => row(at)),
      );
      const overflow = (button) => button.getBoundingClientRect().right - button.closest('.scroller').getBoundingClientRect().right;
      const heading = page.getByTestId(`table-${list}`).getByRole('button', { name: column, exact: true });
      await until(async () => (await heading.evaluate(overflow)) <= 0, `${column} is in view`);
    });
