// lib/filter.js and lib/table.js: conditions in the search of a long list.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, client, isLeveret, queue, unique, until, visit } from './harness.mjs';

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
  assert.equal(sent.get('filter'), `messages_ready>2 consumers=0 name~${prefix}`);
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
  await page.getByRole('cell', { name: prefix, exact: true }).waitFor();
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

test('a search that matches no name offers the other columns', { skip }, async (t) => {
  const name = unique('sensor-kitchen');
  await client(t, name);
  const page = await visit(t, '#/connections');
  await page.getByTestId('search-connections').fill(name);
  await page.getByTestId('other-columns').getByRole('button', { name: 'Client name' }).click();
  await page.getByRole('cell', { name, exact: true }).waitFor();
  assert.equal(await page.getByTestId('search-connections').inputValue(), `client~${name}`);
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
