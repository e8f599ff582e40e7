// pages/rewind.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, path, publish, queue, until, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret supports rewind';
const at = (name) => path`queues/${'/'}/${name}`;
const ready = async (name) => (await api('GET', at(name))).messages_ready;
const take = (name, count) => api('POST', `${at(name)}/get`, { count, ackmode: 'ack_requeue_false', encoding: 'auto' });

test('a queue is rewound after a preview, and the rewind is undone', { skip }, async (t) => {
  const name = await queue(t, 'past', { messages: 5, arguments: { 'x-rewind': 3_600_000 } });
  await take(name, 3);
  await until(async () => (await ready(name)) === 2);
  const page = await visit(t, `#/${at(name)}`);
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Rewind' }).click();
  await page.getByRole('link', { name: '3 consumed messages' }).waitFor();
  await page.getByTestId('submit-rewind').click();
  const preview = page.getByTestId('preview');
  await preview.getByText('3 messages').waitFor();
  await preview.getByText('published from').waitFor();
  assert.equal(await ready(name), 2);
  await assertAccessible(page);
  await page.getByTestId('rewind').click();
  await page.getByTestId('confirm').getByText('Requeue 3 messages').click();
  await until(async () => (await ready(name)) === 5);
  // The undo does not affect a message that was delivered after the rewind.
  await page.getByTestId('undoable').getByText('3 messages').waitFor();
  await take(name, 1);
  await page.getByTestId('undo').click();
  await page.getByTestId('confirm').getByText('Remove 2 messages').click();
  await until(async () => (await ready(name)) === 2);
  await page.getByTestId('undoable').waitFor({ state: 'detached' });
});

test('an invalid custom time shows an error, and a valid one may have nothing to rewind', { skip }, async (t) => {
  const name = await queue(t, 'typed', { messages: 1, arguments: { 'x-rewind': 3_600_000 } });
  const page = await visit(t, `#/${at(name)}/rewind`, { expected: ['400'] });
  await page.getByTestId('field-ago').selectOption('');
  await page.getByTestId('field-to').fill('yesterday');
  await page.getByTestId('submit-rewind').click();
  await page.getByTestId('form-error').getByText('yesterday').waitFor();
  await page.getByTestId('field-to').fill('5m');
  await page.getByTestId('submit-rewind').click();
  await page.getByTestId('preview').getByText('Nothing to rewind').waitFor();
});

test('a queue without a rewind window explains how to enable it', { skip }, async (t) => {
  const name = await queue(t, 'plain');
  const page = await visit(t, `#/${at(name)}/rewind`);
  await page.getByText('x-rewind').waitFor();
  assert.equal(await page.getByTestId('submit-rewind').count(), 0);
});

test('matching retained messages are replayed into another queue', { skip }, async (t) => {
  const [name, other] = [await queue(t, 'kept', { arguments: { 'x-rewind': 3_600_000 } }), await queue(t, 'replayed')];
  for (const tenant of ['odd', 'even', 'odd']) await publish(name, tenant, { headers: { tenant } });
  await api('POST', `${at(name)}/get`, { count: 3, ackmode: 'ack_requeue_false', encoding: 'auto' });
  const page = await visit(t, `#/${at(name)}/rewind`);
  await page.locator('[data-testid=section-replay] > summary').click();
  const form = page.getByTestId('form-replay');
  await form.getByTestId('field-target').fill(other);
  await form.getByTestId('field-header').fill('tenant=odd');
  await form.getByTestId('submit-replay').click();
  await page.getByTestId('dialog').getByText('3 messages').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', at(other))).messages === 2);
  await page.getByTestId('replayed').waitFor();
  assert.equal((await api('GET', at(name))).messages, 0);
});
