// pages/shovels.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, onCleanup, path, queue, waitForToast, unique, until, user, visit } from './harness.mjs';

const at = (name) => path`parameters/shovel/${'/'}/${name}`;
const messages = async (name) => (await api('GET', path`queues/${'/'}/${name}`))?.messages;

test('a shovel is added, moves messages, is restarted and deleted', async (t) => {
  const [from, to] = [await queue(t, 'from', { messages: 2 }), await queue(t, 'to')];
  const name = unique('shovel');
  onCleanup(t, () => api('DELETE', at(name)));
  // The check whether the name is taken returns 404.
  const page = await visit(t, '#/dynamic-shovels', { expected: ['404'] });
  await page.locator('[data-testid=section-add-shovel] > summary').click();
  const part = page.getByTestId('section-add-shovel');
  await part.getByTestId('field-vhost').selectOption('/');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-src-queue').fill(from);
  await part.getByTestId('field-dest-queue').fill(to);
  await part.getByTestId('submit-add-shovel').click();
  await until(async () => (await messages(to)) === 2);
  await assertAccessible(page);
  await page.locator('nav a[href="#/shovels"]').click();
  const row = page.locator('tr').filter({ hasText: name });
  await row.getByText('running').waitFor();
  await row.getByText(`queue ${from}`).waitFor();
  await assertAccessible(page);
  await row.getByTestId('restart').click();
  await waitForToast(page, 'Restarting shovel');
  await row.getByRole('link', { name }).click();
  await page.getByRole('link', { name: from }).waitFor();
  await page.locator('[data-testid=section-shovel-delete] > summary').click();
  await page.getByTestId('delete').click();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Shovel Management' }).waitFor();
  assert.equal(await api('GET', at(name)), null);
});

test('a failed shovel shows its reason, and passwords in URIs are hidden', async (t) => {
  const name = unique('ended');
  const { port } = (await api('GET', 'overview')).listeners.find((one) => one.protocol === 'amqp');
  onCleanup(t, () => api('DELETE', at(name)));
  await api('PUT', at(name), {
    value: {
      'src-uri': 'amqp://',
      'src-queue': await queue(t, 'from'),
      'dest-uri': `amqp://someone:hunter2@127.0.0.1:${port}`,
      'dest-queue': await queue(t, 'to'),
      'reconnect-delay': 60,
    },
  });
  const page = await visit(t, '#/shovels', { refresh: 1 });
  const row = page.locator('tr').filter({ hasText: name });
  await row.waitFor();
  // RabbitMQ reports a shovel that cannot log in as “starting”, and gives no reason.
  if (await isLeveret()) await row.locator('.failure').getByText('ACCESS_REFUSED').waitFor();
  await page.goto(page.url().split('#')[0] + `#/${path`dynamic-shovels/${'/'}/${name}`}`);
  await page.getByText(`amqp://someone@127.0.0.1:${port}`).waitFor();
  assert.ok(!(await page.content()).includes('hunter2'));
});

test('a monitoring user can see shovels but cannot change them', async (t) => {
  const page = await visit(t, '#/shovels', { as: await user(t, 'monitoring') });
  await page.getByRole('heading', { name: 'Shovel Status' }).waitFor();
  assert.equal(await page.locator('nav a[href="#/dynamic-shovels"]').count(), 0);
  assert.equal(await page.getByTestId('restart').count(), 0);
});
