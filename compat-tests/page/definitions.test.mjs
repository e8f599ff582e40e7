// pages/definitions.js
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, unique, until, user, visit } from './harness.mjs';

/** Creates a virtual host with a queue and a policy. It is deleted when the test ends. */
async function vhost(t) {
  const name = unique('defined');
  await api('PUT', path`vhosts/${name}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${name}`));
  await api('PUT', path`queues/${name}/there`, { durable: true, arguments: { 'x-max-length': 1 } });
  await api('PUT', path`policies/${name}/limit`, { pattern: '^a', 'apply-to': 'queues', definition: { 'max-length': 5 } });
  return name;
}

const file = (name, content) => ({ name, mimeType: 'application/json', buffer: Buffer.from(content) });

const choose = async (page, chosen) => {
  await page.getByTestId('field-file').setInputFiles(chosen);
  await page.getByTestId('submit-import').click();
};

test('the definitions of one virtual host can be exported and imported into another', async (t) => {
  const [from, to] = [await vhost(t), unique('copy')];
  await api('PUT', path`vhosts/${to}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${to}`));
  const page = await visit(t, '#/definitions');
  const download = page.waitForEvent('download');
  const part = page.getByTestId('section-export');
  await part.getByTestId('field-vhost').selectOption(from);
  await part.getByTestId('submit-export').click();
  const content = await readFile(await (await download).path(), 'utf8');
  assert.deepEqual(
    JSON.parse(content).queues.map((one) => one.name),
    ['there'],
  );
  await page.getByTestId('section-import').getByTestId('field-vhost').selectOption(to);
  await choose(page, file('copy.json', content));
  await page.getByTestId('show-new').getByText('New 2').waitFor();
  await page.getByTestId('action-import').click();
  await page.getByTestId('dialog').getByText('1 policy, 1 queue').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByTestId('nothing').waitFor();
  assert.ok(await api('GET', path`queues/${to}/there`));
  assert.ok(await api('GET', path`policies/${to}/limit`));
});

test('an import is previewed as new, different, skipped and unchanged rows, and only selected rows are imported', async (t) => {
  const name = await vhost(t);
  const queue = (label, length) => ({
    vhost: name,
    name: label,
    durable: true,
    auto_delete: false,
    arguments: { 'x-max-length': length },
  });
  const policy = { vhost: name, name: 'limit', pattern: '^a', 'apply-to': 'queues', definition: { 'max-length': 6 }, priority: 0 };
  const content = JSON.stringify({
    queues: [queue('there', 2), queue('wanted', 1), queue('unwanted', 1)],
    policies: [policy],
    vhosts: [{ name }],
  });
  const page = await visit(t, '#/definitions');
  await choose(page, file('changes.json', content));
  for (const [state, text] of [
    ['new', 'New 2'],
    ['differs', 'Differs 1'],
    ['stays', 'Skipped 1'],
    ['same', 'Unchanged 1'],
  ])
    await page.getByTestId(`show-${state}`).getByText(text).waitFor();
  const row = (text) => page.locator('[data-testid=table-import] tbody tr').filter({ hasText: text });
  await row('limit').getByText('{"max-length":6}').waitFor();
  assert.ok(!(await row('there').getByRole('checkbox').isChecked()));
  await assertAccessible(page);
  await page.getByTestId('show-new').click();
  await row('limit').waitFor({ state: 'detached' });
  await row('unwanted').getByRole('checkbox').uncheck();
  await page.getByTestId('action-import').click();
  await page.getByTestId('dialog').getByText('1 existing definition').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', path`policies/${name}/limit`)).definition['max-length'] === 6);
  await page.getByTestId('show-new').getByText('New 1').waitFor();
  assert.ok(await api('GET', path`queues/${name}/wanted`));
  assert.equal(await api('GET', path`queues/${name}/unwanted`), null);
  assert.equal((await api('GET', path`queues/${name}/there`)).arguments['x-max-length'], 1);
});

test('a failed import shows the error and changes nothing', async (t) => {
  const name = await vhost(t);
  const content = JSON.stringify({
    exchanges: [{ vhost: name, name: 'before', type: 'direct', durable: true, auto_delete: false, internal: false, arguments: {} }],
    policies: [{ vhost: name, name: 'wrong', pattern: '^a', 'apply-to': 'queues', definition: { 'no-such-key': 1 }, priority: 0 }],
  });
  const page = await visit(t, '#/definitions', { expected: ['400'] });
  await choose(page, file('wrong.json', content));
  await page.getByTestId('action-import').click();
  await page.getByTestId('confirm').click();
  await page.getByTestId('toast-bad').getByText('no-such-key').waitFor();
  await page.getByTestId('show-new').getByText('New 2').waitFor();
  assert.equal(await api('GET', path`exchanges/${name}/before`), null);
});

test('an export that omits secrets has no users and no credentials', async (t) => {
  const name = unique('secret');
  const { name: username } = await user(t, '');
  const { port } = (await api('GET', 'overview')).listeners.find((one) => one.protocol === 'amqp');
  onCleanup(t, () => api('DELETE', path`parameters/shovel/${'/'}/${name}`));
  await api('PUT', path`parameters/shovel/${'/'}/${name}`, {
    value: {
      'src-uri': `amqp://someone:hunter2@127.0.0.1:${port}`,
      'src-queue': name,
      'dest-uri': 'amqp://',
      'dest-queue': name,
      'reconnect-delay': 0,
    },
  });
  const page = await visit(t, '#/definitions');
  const download = page.waitForEvent('download');
  const part = page.getByTestId('section-export');
  await part.getByTestId('field-open').check();
  await part.getByTestId('submit-export').click();
  const content = await readFile(await (await download).path(), 'utf8');
  assert.ok(content.includes(`amqp://127.0.0.1:${port}`));
  assert.ok(!content.includes('hunter2') && !content.includes(username));
});

test('an invalid definitions file is rejected before any request is sent', async (t) => {
  const page = await visit(t, '#/definitions');
  const expectError = (text) => page.getByTestId('section-import').getByTestId('form-error').getByText(text).waitFor();
  await choose(page, file('a.json', '{'));
  await expectError('a.json is not valid JSON');
  await choose(page, file('b.json', '{"a":1}'));
  await expectError('b.json contains no broker definitions');
  await choose(page, file('c.json', '{"queues":{"a":1}}'));
  await expectError('“queues” in c.json must be a list');
  await choose(page, file('d.json', '{"queues":[{"name":"a","durable":true}]}'));
  await expectError('Choose the virtual host to import into');
});
