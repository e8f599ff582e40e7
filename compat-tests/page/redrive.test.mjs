// pages/redrive.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, onCleanup, path, publish, queue, unique, until, user, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'only Leveret supports redrive';
const at = (name) => path`queues/${'/'}/${name}`;
const ready = async (name) => (await api('GET', at(name)))?.messages_ready;

/** More messages than a redrive at one per second can move during a test. */
const MANY = 600;

/** Returns a queue with `count` dead letters, and their source queue. */
async function createDeadLetters(t, count) {
  const failed = await queue(t, 'failed');
  const source = await queue(t, 'home.(1)', {
    messages: count,
    arguments: { 'x-dead-letter-exchange': '', 'x-dead-letter-routing-key': failed },
  });
  await api('POST', `${at(source)}/get`, { count, ackmode: 'reject_requeue_false', encoding: 'auto' });
  await until(async () => (await ready(failed)) === count);
  return [failed, source];
}

test('dead letters are listed by source queue and redriven', { skip }, async (t) => {
  const [failed, source] = await createDeadLetters(t, 4);
  const page = await visit(t, `#/${at(failed)}`);
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Dead letters' }).click();
  const row = page.getByTestId('table-homes').locator('tbody tr');
  await row.getByRole('link', { name: source }).waitFor();
  await row.getByText('rejected').waitFor();
  await assertAccessible(page);
  await page.getByTestId('submit-redrive').click();
  await page.getByTestId('confirm').getByText('Redrive 4 messages').click();
  await until(async () => (await ready(source)) === 4 && (await ready(failed)) === 0);
  await page.getByTestId('done').waitFor();
});

test('a rate-limited redrive shows its progress and can be stopped', { skip }, async (t) => {
  const [failed, source] = await createDeadLetters(t, MANY);
  const page = await visit(t, `#/${at(failed)}/redrive`);
  await page.getByTestId('field-rate').fill('1');
  await page.getByTestId('submit-redrive').click();
  await page.getByTestId('confirm').click();
  await page.getByTestId('progress').getByText(`of ${MANY} sent`).waitFor();
  await until(async () => (await ready(source)) > 0);
  await page.getByTestId('stop').click();
  await page.getByTestId('submit-redrive').waitFor();
  await until(async () => (await ready(source)) + (await ready(failed)) === MANY);
  assert.ok((await ready(failed)) > 0);
});

test('a deleted source queue is marked, and all messages can be moved to another queue', { skip }, async (t) => {
  const [failed, source] = await createDeadLetters(t, 2);
  const other = await queue(t, 'other');
  await publish(failed, 'never died');
  await api('DELETE', at(source));
  const page = await visit(t, `#/${at(failed)}/redrive`, { expected: ['404'] });
  await page.getByTestId('table-homes').getByText('deleted').waitFor();
  await page.getByTestId('field-where').selectOption('queue');
  await page.getByTestId('field-to').fill(`${other}x`);
  await page.getByTestId('submit-redrive').click();
  await page.getByTestId('form-error').getByText('does not exist in virtual host').waitFor();
  await page.getByTestId('field-to').fill(other);
  await page.getByTestId('submit-redrive').click();
  await page.getByTestId('confirm').click();
  await until(async () => (await ready(other)) === 3);
});

test('redrive is not offered without the policymaker tag', { skip }, async (t) => {
  const name = await queue(t);
  const page = await visit(t, `#/${at(name)}`, { as: await user(t, 'management') });
  await page.getByTestId('queue-parts').getByRole('link', { name: 'Messages' }).waitFor();
  assert.equal(await page.getByTestId('queue-parts').getByRole('link', { name: 'Dead letters' }).count(), 0);
});

test('a policymaker, who cannot read shovel status, can start and stop a redrive', { skip }, async (t) => {
  const [failed] = await createDeadLetters(t, MANY);
  const page = await visit(t, `#/${at(failed)}/redrive`, { as: await user(t, 'policymaker') });
  await page.getByTestId('field-rate').fill('1');
  await page.getByTestId('submit-redrive').click();
  await page.getByTestId('confirm').click();
  await page.getByTestId('progress').waitFor();
  await page.getByTestId('stop').click();
  await page.getByTestId('submit-redrive').waitFor();
});

test('a source queue links to its dead-letter queue, and offers no redrive of live messages', { skip }, async (t) => {
  const [failed, unrelated, exchange] = [await queue(t, 'failed'), await queue(t, 'unrelated'), unique('dlx')];
  await api('PUT', path`exchanges/${'/'}/${exchange}`, { type: 'direct' });
  onCleanup(t, () => api('DELETE', path`exchanges/${'/'}/${exchange}`));
  for (const name of [failed, unrelated]) await api('POST', path`bindings/${'/'}/e/${exchange}/q/${name}`, { routing_key: name });
  const source = await queue(t, 'source', {
    messages: 2,
    arguments: { 'x-dead-letter-exchange': exchange, 'x-dead-letter-routing-key': failed },
  });
  const page = await visit(t, `#/${at(source)}/redrive`);
  const links = page.getByTestId('dead-letter-queues').getByRole('link');
  await links.getByText(failed).waitFor();
  assert.deepEqual(await links.allTextContents(), [failed]);
  await page.getByTestId('no-dead-letters').getByText('2 ready messages').waitFor();
  assert.equal(await page.getByTestId('submit-redrive').count(), 0);
});
