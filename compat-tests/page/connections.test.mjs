// pages/connections.js
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { assertAccessible, api, client, path, publish, queue, unique, until, user, visit } from './harness.mjs';

/** Waits until the API lists a client's connection, and returns its row. */
async function rowOf(name) {
  let row;
  await until(async () => {
    row = (await api('GET', 'connections')).find((one) => one.user_provided_name === name);
    return row;
  }, `a connection ${name}`);
  return row;
}

test('connections are listed and grouped by application', async (t) => {
  const prefix = unique('app');
  for (const at of [1, 2]) {
    await client(t, `${prefix}-${at}`);
    await rowOf(`${prefix}-${at}`);
  }
  const page = await visit(t, '#/connections');
  await page.getByRole('link', { name: `${prefix}-1`, exact: true }).waitFor();
  await assertAccessible(page);
  await page.getByTestId('group-by').selectOption('name');
  const groups = page.getByTestId('table-connections-by-name');
  // Names that differ only in their numbers belong to the same application.
  const name = `${prefix}-1`.replace(/\d+/g, '*');
  await page.getByTestId('search-connections-by-name').fill(name);
  const row = groups.getByRole('row').filter({ has: page.getByRole('link', { name, exact: true }) });
  assert.equal(await row.locator('td').nth(1).textContent(), '2');
  await row.getByRole('link').click();
  await page.getByText('2 connections').waitFor();
  await page.goBack();
  await page.getByTestId('group-by').selectOption('product');
  await page.getByTestId('table-connections-by-product').getByRole('link', { name: 'amqplib' }).first().waitFor();
});

test('closing a connection shows its unacknowledged messages and sends the reason', async (t) => {
  const [held, prefix] = [await queue(t, 'held'), unique('closed')];
  await publish(held, 'x');
  const connection = await client(t, prefix);
  const channel = await connection.createChannel();
  await new Promise((resolve) => channel.consume(held, resolve));
  const { name } = await rowOf(prefix);
  await until(async () => (await api('GET', path`connections/${name}/channels`))[0]?.messages_unacknowledged === 1, 'a message is held');
  const page = await visit(t, `#/${path`connections/${name}`}`, { expected: ['404'] });
  await page.getByRole('heading', { name: prefix }).waitFor();
  await page.getByTestId('section-connection-client').getByText('amqplib', { exact: true }).waitFor();
  await page.getByRole('link', { name: 'Channel 1' }).waitFor();
  await assertAccessible(page);
  await page.locator('[data-testid=section-connection-close] > summary').click();
  await page.getByTestId('close').click();
  await page.getByTestId('dialog').getByText('1 unacknowledged message').waitFor();
  await page.getByTestId('reason').fill('made room');
  const closed = once(connection, 'close');
  await page.getByTestId('confirm').click();
  const [reason] = await closed;
  assert.match(String(reason), /made room/);
  await page.getByRole('heading', { name: 'Connections' }).waitFor();
});

test('selected connections are closed together', async (t) => {
  const prefix = unique('many');
  const connections = [await client(t, `${prefix}-a`), await client(t, `${prefix}-b`)];
  await rowOf(`${prefix}-a`);
  await rowOf(`${prefix}-b`);
  const page = await visit(t, `#/connections?${new URLSearchParams({ by: 'name', of: `${prefix}-a`.replace(/\d+/g, '*') })}`);
  await page.getByText('1 connection', { exact: true }).waitFor();
  await page.getByLabel('Select all connections').check();
  const closed = once(connections[0], 'close');
  await page.getByTestId('action-connections').click();
  await page.getByTestId('confirm').click();
  await closed;
  await page.getByText('No connections.').or(page.getByText('There are no')).first().waitFor();
  assert.ok(await rowOf(`${prefix}-b`));
});

test('a monitoring user can see the connections of others but cannot close them', async (t) => {
  const prefix = unique('seen');
  await client(t, prefix);
  const { name } = await rowOf(prefix);
  const page = await visit(t, '#/connections', { as: await user(t, 'monitoring') });
  await page.getByRole('link', { name: prefix, exact: true }).waitFor();
  assert.equal(await page.getByLabel('Select all connections').count(), 0);
  await page.goto(`${page.url().split('#')[0]}#/${path`connections/${name}`}`);
  await page.getByRole('heading', { name: prefix }).waitFor();
  assert.equal(await page.getByTestId('section-connection-close').count(), 0);
});

test('a management user can see and close only their own connections', async (t) => {
  const [own, other] = [unique('own'), unique('other')];
  const reader = await user(t, 'management');
  await client(t, own, reader);
  await client(t, other);
  await rowOf(own);
  await rowOf(other);
  const page = await visit(t, '#/connections', { as: reader });
  await page.getByRole('link', { name: own, exact: true }).waitFor();
  assert.equal(await page.getByRole('link', { name: other, exact: true }).count(), 0);
  assert.equal(await page.getByLabel('Select all connections').count(), 1);
});
