// pages/connections.js: blocking, unblocking and closing connections in bulk.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { assertAccessible, api, client, isLeveret, path, queue, unique, until, user, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret can block connections';

const rows = async (prefix) => (await api('GET', 'connections')).filter((one) => one.user_provided_name?.startsWith(prefix));

/** Connects two clients of one application, and selects their connections on the page. */
async function selected(t) {
  const prefix = unique('app');
  const connections = [await client(t, `${prefix}.a`), await client(t, `${prefix}.b`)];
  await until(async () => (await rows(prefix)).length === 2, 'both connections are listed');
  const page = await visit(t, '#/connections');
  await page.getByTestId('search-connections').fill(`client~${prefix}.`);
  await page
    .getByTestId('count-connections')
    .getByText('2 of')
    .or(page.getByText('2 connections', { exact: true }))
    .waitFor();
  await page.getByLabel('Select all connections').check();
  await page.getByText('2 selected').waitFor();
  return { some: prefix, connections, page };
}

test('selected connections are blocked together, and their publishes wait until they are unblocked', { skip }, async (t) => {
  const name = await queue(t, 'target');
  const { some: prefix, connections, page } = await selected(t);
  await page.getByTestId('hold').click();
  await page.getByTestId('reason').fill('too fast');
  await assertAccessible(page);
  await page.getByTestId('confirm').click();
  await until(async () => (await rows(prefix)).every((one) => one.held === 'too fast'), 'both are blocked');
  await page.getByTestId('table-connections').getByText('publishing blocked').first().waitFor();
  await page.getByTestId('hold').waitFor({ state: 'detached' });
  const channel = await connections[0].createChannel();
  const blocked = once(connections[0], 'blocked');
  channel.sendToQueue(name, Buffer.from('1'));
  assert.match(String((await blocked)[0]), /too fast/);
  channel.sendToQueue(name, Buffer.from('2'));
  const unblocked = once(connections[0], 'unblocked');
  await page.getByLabel('Select all connections').check();
  await page.getByTestId('let-go').click();
  await unblocked;
  await until(async () => (await api('GET', path`queues/${'/'}/${name}`)).messages === 2, 'the blocked messages have arrived');
  assert.ok((await rows(prefix)).every((one) => one.held === null));
});

test('many connections are closed by one request', { skip }, async (t) => {
  const { connections, page } = await selected(t);
  const closed = connections.map((one) => once(one, 'close'));
  await page.getByTestId('action-connections').click();
  await page.getByTestId('reason').fill('made room');
  const pending = page.waitForRequest((request) => request.url().endsWith('/api/leveret/connections'));
  await page.getByTestId('confirm').click();
  assert.equal(JSON.parse((await pending).postData()).connections.length, 2);
  for (const [reason] of await Promise.all(closed)) assert.match(String(reason), /made room/);
});

test('a connection can be blocked on its own page, but not by a monitoring user', { skip }, async (t) => {
  const prefix = unique('one');
  await client(t, prefix);
  await until(async () => (await rows(prefix)).length === 1, 'the connection is listed');
  const [{ name }] = await rows(prefix);
  const page = await visit(t, `#/${path`connections/${name}`}`);
  await page.locator('[data-testid=section-connection-close] > summary').click();
  await page.getByTestId('hold').click();
  await page.getByTestId('confirm').click();
  await page.getByTestId('let-go').click();
  await page.getByTestId('hold').waitFor();
  const other = await visit(t, `#/${path`connections/${name}`}`, { as: await user(t, 'monitoring') });
  await other.getByRole('heading', { name: prefix }).waitFor();
  assert.equal(await other.getByTestId('hold').count(), 0);
});
