// pages/federation.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, waitForToast, unique, until, user, visit } from './harness.mjs';

const at = (vhost, name) => path`parameters/federation-upstream/${vhost}/${name}`;

/** Creates a virtual host for one test, so that the queues that its links declare are deleted with it. */
async function virtualHost(t) {
  const vhost = unique('federation');
  await api('PUT', path`vhosts/${vhost}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${vhost}`));
  const { name } = await api('GET', 'whoami');
  await api('PUT', path`permissions/${vhost}/${name}`, { configure: '.*', write: '.*', read: '.*' });
  return vhost;
}

test('an upstream is added, its link runs and is restarted, and the upstream is deleted', async (t) => {
  const vhost = await virtualHost(t);
  const [name, from, to] = [unique('upstream'), unique('from'), unique('to')];
  for (const exchange of [from, to]) await api('PUT', path`exchanges/${vhost}/${exchange}`, { type: 'topic', durable: true });
  const links = () => api('GET', path`federation-links/${vhost}`);
  const isRunning = async () => (await links())[0]?.status === 'running';
  // The check whether the name is taken returns 404.
  const page = await visit(t, '#/federation-upstreams', { expected: ['404'], refresh: 1 });
  await page.locator('[data-testid=section-add-upstream] > summary').click();
  const part = page.getByTestId('section-add-upstream');
  await part.getByTestId('field-vhost').selectOption(vhost);
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-uri').fill('amqp://');
  await part.getByTestId('field-exchange').fill(from);
  await part.getByTestId('submit-add-upstream').click();
  await waitForToast(page, `add a policy that sets federation-upstream to ${name}`);
  const { value } = await api('GET', at(vhost, name));
  assert.deepEqual(value, { uri: 'amqp://', exchange: from, 'ack-mode': 'on-confirm', 'trust-user-id': false });
  const row = page.locator('tr').filter({ hasText: name });
  await row.waitFor();
  await assertAccessible(page);

  const policy = { pattern: '\\.to$', 'apply-to': 'exchanges', definition: { 'federation-upstream': name } };
  await api('PUT', path`policies/${vhost}/${unique('policy')}`, policy);
  await until(isRunning);
  await page.locator('nav a[href="#/federation"]').click();
  await row.getByText('running', { exact: true }).waitFor();
  await row.getByRole('link', { name: to }).waitFor();
  await row.getByText(from).waitFor();
  await assertAccessible(page);
  await row.getByTestId('restart').click();
  await waitForToast(page, `Restarting the link to ${name}`);
  await until(isRunning);

  await row.getByRole('link', { name }).click();
  await page.locator('[data-testid=section-upstream-delete] > summary').click();
  await page.getByTestId('delete').click();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Federation Upstreams' }).waitFor();
  assert.equal(await api('GET', at(vhost, name)), null);
  await until(async () => (await links()).length === 0);
});

test('the passwords and query strings of an upstream’s URIs are hidden', async (t) => {
  const name = unique('upstream');
  const { port } = (await api('GET', 'overview')).listeners.find((one) => one.protocol === 'amqp');
  onCleanup(t, () => api('DELETE', at('/', name)));
  // No policy uses this upstream, so the broker does not try to log in.
  const uri = [`amqp://someone:hunter2@127.0.0.1:${port}?heartbeat=17`, `amqp://other:hunter2@127.0.0.1:${port}`];
  await api('PUT', at('/', name), { value: { uri } });
  const page = await visit(t, '#/federation-upstreams');
  const assertHidden = async (container) => {
    await container.getByText(`amqp://someone@127.0.0.1:${port} amqp://other@127.0.0.1:${port}`).waitFor();
    assert.doesNotMatch(await page.content(), /hunter2|heartbeat=17/);
  };
  const row = page.locator('tr').filter({ hasText: name });
  await assertHidden(row);
  await row.getByRole('link', { name }).click();
  await assertHidden(page.getByTestId('section-upstream-details'));
  await assertAccessible(page);
});

test('a monitoring user can see a link’s error but cannot change links', async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'monitoring') });
  const failed = { node: 'a', type: 'queue', vhost: '/', id: '1', upstream: 'east', queue: 'orders', upstream_queue: 'orders' };
  await page.route('**/api/federation-links', (route) =>
    route.fulfill({ json: [{ ...failed, uri: 'amqp://', status: 'error', error: 'connection refused', lag: null, forwarded: 0 }] }),
  );
  await page.locator('nav a[href="#/federation"]').click();
  await page.locator('tr .failure').getByText('connection refused').waitFor();
  assert.equal(await page.locator('a[href^="#/federation-upstreams"]').count(), 0);
  assert.equal(await page.getByTestId('restart').count(), 0);
});
