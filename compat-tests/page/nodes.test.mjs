// pages/nodes.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, path, queue, waitForToast, user, visit } from './harness.mjs';

const name = async () => (await api('GET', 'overview')).node;

test('a node’s page shows the resource usage and limits from the API', async (t) => {
  const node = await name();
  const page = await visit(t, '#/nodes');
  await assertAccessible(page);
  // Mock a broker that reports a memory breakdown.
  await page.route('**/api/nodes/*/memory', (route) => route.fulfill({ json: { memory: { binary: 3 << 20, queue_procs: 1 << 20 } } }));
  const answer = page.waitForResponse((response) => response.url().includes(`/api/${path`nodes/${node}`}?`));
  await page.getByTestId('section-members').getByRole('link', { name: node }).click();
  const { fd_total: most, processors } = await (await answer).json();
  await page
    .getByTestId('limits')
    .getByText(`of ${most.toLocaleString('en')}`)
    .first()
    .waitFor();
  await page.getByTestId('section-node-details').getByText(String(processors), { exact: true }).first().waitFor();
  await page.waitForFunction(() => document.querySelector('[data-testid=chart-memory] path.line')?.getAttribute('d')?.includes('L'));
  await page.locator('[data-testid=section-node-memory] > summary').click();
  await page.getByTestId('section-node-memory').getByText('3 MiB').waitFor();
  await page.getByRole('button', { name: 'Update' }).click();
  await page.locator('[data-testid=section-node-advanced] > summary').click();
  await page.getByTestId('section-node-advanced').getByText('rabbitmq_management', { exact: true }).waitFor();
  await assertAccessible(page);
});

test('the statistics of a node are reset', async (t) => {
  const page = await visit(t, `#/${path`nodes/${await name()}`}`);
  await page.locator('[data-testid=section-node-advanced] > summary').click();
  await page.getByTestId('reset').click();
  await page.getByTestId('dialog').getByText('messages are not affected').waitFor();
  await page.getByTestId('confirm').click();
  await waitForToast(page, '');
});

test('the Nodes page shows queue leaders, unreachable nodes and replication lag', async (t) => {
  if (!(await isLeveret())) return t.skip('needs Leveret');
  await queue(t, 'replicated');
  const page = await visit(t, '#/', { as: null });
  const [own] = await api('GET', 'nodes');
  const lost = { name: 'rabbit@lost', type: 'disc', running: false, partitions: [], enabled_plugins: [] };
  // Mock a three-node cluster with one node down.
  await page.route('**/api/nodes', (route) => route.fulfill({ json: [own, lost] }));
  await page.route('**/api/nodes/rabbit%40lost?*', (route) => route.fulfill({ json: lost }));
  const row = (node, state, last) => ({ 'Node Name': node, 'Raft State': state, 'Last Log Index': last });
  await page.route('**/api/queues/quorum/**', (route) =>
    route.fulfill({ json: [row(own.name, 'leader', 1012), row('rabbit@c', 'follower', 1000), row('rabbit@lost', 'noproc', 12)] }),
  );
  await page.fill('[name=username]', process.env.PAGE_USER ?? 'guest');
  await page.fill('[name=password]', process.env.PAGE_PASSWORD ?? 'guest');
  await page.getByTestId('submit-login').click();
  await page.getByRole('link', { name: 'Nodes' }).click();
  const replicas = page.getByTestId('section-replicas');
  await replicas.getByText('rabbit@lost is unreachable').waitFor();
  await replicas.getByRole('cell', { name: '1,000', exact: true }).waitFor();
  await page.getByTestId('section-members').getByText('unreachable').waitFor();
  await page.getByRole('link', { name: 'rabbit@lost' }).click();
  await page.getByText('This node is not responding.').waitFor();
  await replicas.getByText('rabbit@lost is unreachable').waitFor();
  assert.equal(await page.getByTestId('limits').count(), 0);
  await assertAccessible(page);
});

test('the Nodes page counts no exclusive or non-durable queue as replicated', async (t) => {
  if (!(await isLeveret())) return t.skip('needs Leveret');
  const [durable, node] = [await queue(t, 'replicated'), await name()];
  const items = [
    { name: 'exclusive', durable: true, exclusive: true },
    { name: 'transient', durable: false, exclusive: false },
    { name: durable, durable: true, exclusive: false },
  ].map((one) => ({ ...one, vhost: '/', type: 'classic', node }));
  const page = await visit(t, '#/exchanges');
  await page.route('**/api/queues?*', (route) => route.fulfill({ json: { items, total_count: items.length } }));
  await page.getByRole('link', { name: 'Nodes' }).click();
  await page.getByTestId('section-replicas').getByRole('cell', { name: '1', exact: true }).waitFor();
});

test('the Nodes page requires the monitoring tag', async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'management') });
  await page.getByRole('link', { name: 'Exchanges' }).first().waitFor();
  assert.equal(await page.getByRole('link', { name: 'Nodes' }).count(), 0);
});
