// pages/replay.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, path, publish, queue, until, user, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret replays streams';
const at = (name) => path`queues/${'/'}/${name}`;
const messages = async (name) => (await api('GET', at(name))).messages;

test('matching messages of a stream are replayed into a queue, and the stream is unchanged', { skip }, async (t) => {
  const [stream, to] = [await queue(t, 'stream', { arguments: { 'x-queue-type': 'stream' } }), await queue(t, 'again')];
  for (const tenant of ['a', 'b', 'a']) await publish(stream, tenant, { headers: { tenant } });
  const page = await visit(t, `#/${at(stream)}`, { expected: ['404'] });
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Replay' }).click();
  await page.getByTestId('field-since').fill('in a while');
  await page.getByTestId('field-to').fill(to);
  await page.getByTestId('submit-replay').click();
  await page.getByTestId('form-error').getByText('must be in the past').waitFor();
  await page.getByTestId('field-since').fill('1h');
  await page.getByTestId('field-header').fill('tenant=a');
  await page.getByTestId('submit-replay').click();
  await page.getByTestId('dialog').getByText('2 messages').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByTestId('replayed').getByText('2 messages sent').waitFor();
  await until(async () => (await messages(to)) === 2, 'the copies are there');
  assert.equal(await messages(stream), 3);
  await assertAccessible(page);
});

test('replay is not offered without the policymaker tag', { skip }, async (t) => {
  const stream = await queue(t, 'stream', { arguments: { 'x-queue-type': 'stream' } });
  const page = await visit(t, `#/${at(stream)}`, { as: await user(t, 'management') });
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Messages' }).waitFor();
  assert.equal(await page.getByTestId('queue-parts').getByRole('link', { name: 'Replay' }).count(), 0);
});
