// lib/settings.js, and the statistics on a queue's page.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { assertAccessible, api, client, isLeveret, path, publish, queue, unique, until, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'needs Leveret';
const at = (name) => path`queues/${'/'}/${name}`;

test('a queue’s settings are shown with their origin, edited and removed', { skip }, async (t) => {
  const failed = await queue(t, 'failed');
  const name = await queue(t, 'settings', { arguments: { 'x-visibility-timeout': 30_000 } });
  const page = await visit(t, `#/${at(name)}`, { expected: ['404'] });
  const shown = page.getByTestId('section-queue-settings');
  await shown.getByText('30 s (argument)').waitFor();
  await page.getByTestId('edit-settings').click();
  await page.getByTestId('field-visibility-timeout').fill('45000');
  await page.getByTestId('field-dead-letter-queue').fill(`${failed}x`);
  await page.getByTestId('submit-settings').click();
  await page.getByTestId('form-error').getByText('does not exist').waitFor();
  await page.getByTestId('field-dead-letter-queue').fill(failed);
  await page.getByTestId('submit-settings').click();
  await shown.getByText('45 s (setting)').waitFor();
  await shown.getByRole('link', { name: failed }).waitFor();
  assert.deepEqual((await api('GET', at(name))).settings, { 'visibility-timeout': 45_000, 'dead-letter-queue': failed });
  await page.getByTestId('edit-settings').click();
  await page.getByTestId('field-visibility-timeout').fill('');
  await page.getByTestId('submit-settings').click();
  await shown.getByText('30 s (argument)').waitFor();
  assert.deepEqual((await api('GET', at(name))).settings, { 'dead-letter-queue': failed });
});

test('a consumer at its prefetch limit has no capacity, and “?” explains the statistic', { skip }, async (t) => {
  const name = await queue(t, 'stuck');
  const channel = await (await client(t, unique('worker'))).createChannel();
  await channel.prefetch(1);
  await channel.consume(name, () => {});
  const page = await visit(t, `#/${at(name)}`, { refresh: 1 });
  await page.getByTestId('capacity').getByText('100%').waitFor();
  await publish(name, 'never acknowledged');
  await page.getByTestId('capacity').getByText('0%', { exact: true }).waitFor();
  await page
    .getByTestId('refreshed')
    .getByText(/^Refreshed \d/)
    .waitFor();
  await assertAccessible(page);
  await page.getByRole('button', { name: 'Help: Consumer capacity' }).click();
  await page.getByTestId('dialog').getByText('prefetch limit').waitFor();
});

test('a queue’s page counts the connections that have published to it', { skip }, async (t) => {
  const name = await queue(t, 'published');
  const page = await visit(t, `#/${at(name)}`, { refresh: 1 });
  await page.getByTestId('publishers').getByText('0', { exact: true }).waitFor();
  const channel = await (await client(t, unique('publisher'))).createChannel();
  channel.sendToQueue(name, Buffer.from('order'));
  await page.getByTestId('publishers').getByText('1', { exact: true }).waitFor();
});

test('a queue is paused and resumed from its page, and the overview lists it as paused', { skip }, async (t) => {
  const name = await queue(t, 'paused');
  const received = [];
  const channel = await (await client(t, unique('worker'))).createChannel();
  await channel.consume(name, (message) => received.push(message), { noAck: true });
  const page = await visit(t, `#/${at(name)}`, { refresh: 1 });
  await page.getByTestId('pause').click();
  await page.getByTestId('dialog').getByRole('button', { name: 'Pause deliveries' }).click();
  await page.getByTestId('paused').waitFor();
  await page.locator('.title').getByText('paused', { exact: true }).waitFor();
  await assertAccessible(page);
  await publish(name, 'waits');
  await until(async () => (await api('GET', at(name))).messages_ready === 1);
  const overview = await visit(t, '#/', { refresh: 1 });
  const listed = overview.getByTestId('attention').locator('li, tr').filter({ hasText: name });
  await listed.waitFor();
  assert.doesNotMatch(await listed.innerText(), /unavailable|consumers/);
  assert.equal(received.length, 0);
  await page.getByTestId('resume').click();
  await page.getByTestId('pause').waitFor();
  await until(async () => received.length === 1);
});

test('delayed messages are counted separately, and count as lost when the queue is deleted', { skip }, async (t) => {
  const name = await queue(t, 'delayed', { messages: 1 });
  if ((await api('GET', at(name))).messages_delayed === undefined) return t.skip('this release counts them as ready');
  for (const payload of ['a', 'b']) await publish(name, payload, { headers: { 'x-delay': 86_400_000 } });
  await until(async () => (await api('GET', at(name))).messages_delayed === 2);
  const page = await visit(t, '#/queues');
  await page.getByTestId('search-queues').fill(name);
  const row = page.getByRole('row').filter({ hasText: name });
  await row.locator('[data-cell=messages_delayed]').getByText('2', { exact: true }).waitFor();
  await row.locator('[data-cell=messages_ready]').getByText('1', { exact: true }).waitFor();
  await row.getByRole('link', { name }).click();
  await page.locator('[data-testid=section-queue-delete] > summary').click();
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('3 messages').waitFor();
});

test('a CSV export has a byte order mark and ISO times', { skip }, async (t) => {
  const name = await queue(t, 'exported');
  const due = Math.floor(Date.now() / 1000) * 1000 + 86_400_000;
  await publish(name, 'größe', { headers: { 'x-deliver-at': due } });
  const where = `leveret/${at(name)}/messages?state=delayed`;
  await until(async () => (await api('GET', where)).items.length === 1);
  const [{ visible_at: visible }] = (await api('GET', where)).items;
  const page = await visit(t, `#/${at(name)}/messages?state=delayed`);
  const download = page.waitForEvent('download');
  await page.getByTestId('csv-messages').click();
  const text = await readFile(await (await download).path(), 'utf8');
  assert.ok(text.startsWith('\uFEFFPosition,'), text);
  assert.ok(text.includes(`,${new Date(visible).toISOString()},`) && text.includes('größe'), text);
});
