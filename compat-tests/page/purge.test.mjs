// lib/purge.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, assertAccessible, isLeveret, path, publish, queue, unique, until, visit, waitForToast } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret has delayed messages in queues';
const at = (name) => path`queues/${'/'}/${name}`;

const hasCounts = (name, ready, delayed) =>
  until(async () => {
    const found = await api('GET', at(name));
    return found.messages_ready === ready && found.messages_delayed === delayed;
  }, `${name} has ${ready} ready and ${delayed} delayed messages`);

/** Declares a queue with two ready messages and `delayed` delayed ones. */
async function queueWithDelayed(t, label, delayed) {
  const name = await queue(t, label, { messages: 2 });
  await Promise.all(Array.from({ length: delayed }, () => publish(name, 'later', { headers: { 'x-delay': 3_600_000 } })));
  await hasCounts(name, 2, delayed);
  return name;
}

test('a purge deletes delayed messages only if the user chooses that', { skip }, async (t) => {
  const name = await queueWithDelayed(t, 'reminders', 5);
  const page = await visit(t, `#/${at(name)}`);
  await page.locator('[data-testid=section-queue-delete] > summary').click();
  await page.getByTestId('purge').click();
  await page.getByText(`This permanently deletes 2 ready messages from ${name}.`).waitFor();
  await page.getByTestId('confirm').click();
  await waitForToast(page, 'purged');
  await hasCounts(name, 0, 5);
  await assertAccessible(page);
  await page.getByTestId('purge').click();
  await page.getByLabel('Also delete 5 delayed messages').check();
  await page.getByTestId('confirm').click();
  await hasCounts(name, 0, 0);
});

test('the purge of selected queues offers their delayed messages', { skip }, async (t) => {
  const prefix = unique('selected');
  const names = [await queueWithDelayed(t, `${prefix}.a`, 1), await queueWithDelayed(t, `${prefix}.b`, 2)];
  const page = await visit(t, '#/queues');
  for (const name of names) {
    await page.getByTestId('search-queues').fill(name);
    await page.getByLabel(`Select ${name}`).check();
  }
  await page.getByTestId('action-queues').filter({ hasText: 'Purge' }).click();
  await page.getByTestId('dialog').getByText('4 ready messages').waitFor();
  await page.getByLabel('Also delete 3 delayed messages').check();
  await page.getByTestId('confirm').click();
  for (const name of names) await hasCounts(name, 0, 0);
});

test('the purge dialog names the dead letters that a purge deletes', { skip }, async (t) => {
  const settings = { 'x-dead-letter-exchange': '', 'x-dead-letter-strategy': 'at-least-once', 'x-overflow': 'reject-publish' };
  const name = await queue(t, 'careful', { messages: 1, arguments: { 'x-queue-type': 'quorum', ...settings } });
  const page = await visit(t, `#/${at(name)}`);
  await page.locator('[data-testid=section-queue-delete] > summary').click();
  await page.getByTestId('purge').click();
  await page.getByText('Dead letters that have not reached their target yet are deleted too.').waitFor();
});

test('the counts of a queue that is down are shown as unknown', async (t) => {
  const name = await queue(t);
  const page = await visit(t, '#/exchanges');
  // Leveret reports zeros for such a queue, and RabbitMQ omits the counts.
  const counts = { messages: 0, messages_ready: 0 };
  await page.route(
    (url) => url.pathname.endsWith(name),
    (route) => route.fulfill({ json: { name, vhost: '/', type: 'classic', state: 'down', arguments: {}, ...counts } }),
  );
  await page.evaluate((to) => (location.hash = to), `#/${at(name)}`);
  const chart = page.getByTestId('chart-lengths');
  await chart.getByText('Unknown').waitFor();
  assert.match(await chart.getByRole('slider').getAttribute('aria-valuetext'), /Ready –, Unacked –, Total –/);
  await page.locator('[data-testid=section-queue-delete] > summary').click();
  await page.getByTestId('purge').click();
  await page.getByTestId('dialog').getByText('an unknown number of ready messages').waitFor();
  await page.getByRole('button', { name: 'Cancel' }).click();
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('an unknown number of messages').waitFor();
  assert.ok(await page.getByTestId('confirm').isDisabled());
});
