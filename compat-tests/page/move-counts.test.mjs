// lib/transfer.js: the broker's count of moved messages, and the x-moved-count header.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, path, publish, queue, until, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret counts moves';
const at = (name) => path`queues/${'/'}/${name}`;
const headers = async (name) =>
  (await api('GET', `leveret/${at(name)}/messages`)).items.map((item) => item.properties.headers?.['x-moved-count']);

test('moving a queue reports the number of messages and sets their move counter', { skip }, async (t) => {
  const [from, to] = [await queue(t, 'from', { messages: 3 }), await queue(t, 'to')];
  const page = await visit(t, `#/${at(from)}`, { refresh: 1 });
  await page.locator('[data-testid=section-queue-move] > summary').click();
  const part = page.getByTestId('section-queue-move');
  await part.getByTestId('field-to').fill(to);
  await part.getByTestId('field-counted').check();
  await part.getByTestId('submit-move').click();
  await part.getByTestId('moved').getByText('3 messages sent.').waitFor();
  await part.getByTestId('submit-move').waitFor();
  assert.deepEqual(await headers(to), [1, 1, 1]);
  await assertAccessible(page);
});

test('a filtered move reports how many messages were moved and how many stayed', { skip }, async (t) => {
  const [from, to] = [await queue(t, 'from'), await queue(t, 'to')];
  for (const tenant of ['a', 'b', 'a']) await publish(from, tenant, { headers: { tenant } });
  const page = await visit(t, `#/${at(from)}/messages?header=tenant%3Da`);
  await page.getByTestId('move-all').click();
  await page.getByTestId('field-to').fill(to);
  await page.getByTestId('submit-move').click();
  await page.getByTestId('moved').getByText('2 messages sent; 1 left in the queue.').waitFor();
  assert.deepEqual(await headers(to), [undefined, undefined]);
});

test('moving selected messages increments their move counter', { skip }, async (t) => {
  const [from, to] = [await queue(t, 'from'), await queue(t, 'to')];
  await publish(from, 'x', { headers: { 'x-moved-count': 4 } });
  const page = await visit(t, `#/${at(from)}/messages`);
  await page.getByLabel('Select all messages').check();
  await page.getByRole('button', { name: 'Move…', exact: true }).click();
  await page.getByTestId('field-to').fill(to);
  await page.getByTestId('field-counted').check();
  await page.getByTestId('submit-move-chosen').click();
  await until(async () => (await headers(to))[0] === 5, 'it was moved once more');
});
