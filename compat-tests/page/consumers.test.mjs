// pages/consumers.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, client, isLeveret, path, queue, unique, user, visit } from './harness.mjs';

/** Starts a consumer with the given tag, as the given user. */
async function consume(t, name, consumerTag, args, as) {
  const connection = await client(t, unique('consumer'), as);
  const channel = await connection.createChannel();
  await channel.prefetch(5);
  await channel.consume(name, () => {}, { consumerTag, arguments: args });
}

test('consumers are listed with their arguments, and tags are not interpreted as HTML', async (t) => {
  const name = await queue(t, 'consumed');
  const tag = `${unique('tag')}<img src=x>`;
  await consume(t, name, tag, { 'x-priority': 7 });
  const page = await visit(t, '#/');
  await page.getByTestId('total-consumers').click();
  await page.getByRole('heading', { name: 'Consumers' }).waitFor();
  await page.getByTestId('search-all-consumers').fill(name);
  const row = page.getByTestId('table-all-consumers').locator('tbody tr');
  await row.getByText(tag, { exact: true }).waitFor();
  await row.getByText('x-priority').waitFor();
  await row.getByText('7', { exact: true }).waitFor();
  assert.equal(await row.locator('img').count(), 0);
  assert.equal(await row.getByRole('link', { name }).getAttribute('href'), `#/${path`queues/${'/'}/${name}`}`);
  await assertAccessible(page);
  if (!(await isLeveret())) return;
  await page.getByTestId('search-all-consumers').fill(`priority>7 queue=${name}`);
  await page.getByText('No consumers match').waitFor();
  await page.getByTestId('search-all-consumers').fill(`priority>6 queue=${name}`);
  await row.getByText(tag, { exact: true }).waitFor();
});

test('the list fits 1,280 pixels with a generated consumer tag and arguments', async (t) => {
  const name = await queue(t, 'wide');
  await consume(t, name, undefined, { 'x-priority': 7 });
  const page = await visit(t, '#/consumers');
  const list = page.getByTestId('table-all-consumers').locator('.scroller');
  await page.getByTestId('search-all-consumers').fill(name);
  await list.getByRole('row').nth(2).waitFor({ state: 'detached' });
  await list.getByRole('link', { name }).waitFor();
  assert.equal(await list.evaluate((one) => one.scrollWidth - one.clientWidth), 0);
});

test('users without the monitoring tag see only their own consumers', async (t) => {
  const name = await queue(t, 'shared');
  const reader = await user(t, 'management');
  const [own, other] = [unique('own'), unique('other')];
  await consume(t, name, own, {}, reader);
  await consume(t, name, other);
  const page = await visit(t, '#/consumers', { as: reader });
  await page.getByText(own, { exact: true }).waitFor();
  assert.equal(await page.getByText(other, { exact: true }).count(), 0);
});
