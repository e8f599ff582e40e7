// pages/sets.js, and the zones in pages/cluster.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, queue, visit } from './harness.mjs';

const skip = (await isLeveret()) && (await api('GET', 'leveret/sets')) ? false : 'this broker does not report broker sets';

test('a broker set shows the leader and members from the API', { skip }, async (t) => {
  await queue(t, 'replicated');
  const page = await visit(t, '#/sets');
  const [topology] = await api('GET', 'leveret/sets');
  const row = page.getByTestId('table-sets').getByRole('row').filter({ hasText: 'Topology' });
  for (const { node } of topology.members) await row.getByRole('link', { name: node }).first().waitFor();
  await row.getByText('leader', { exact: true }).waitFor();
  await assertAccessible(page);
});

test('the lag of a broker set without a leader is shown as unknown', { skip }, async (t) => {
  const [set] = await api('GET', 'leveret/sets');
  const members = set.members.map((one) => ({ ...one, state: 'follower', entries_behind: 0 }));
  const page = await visit(t, '#/exchanges');
  await page.route('**/api/leveret/sets', (route) => route.fulfill({ json: [{ ...set, leader: null, members }] }));
  await page.evaluate(() => (location.hash = '#/sets'));
  await page.locator('[data-cell=behind]').getByText('–').waitFor();
});

test('the cluster page sums up the nodes, leaders and lag of each zone', { skip }, async (t) => {
  const [[node], [topology]] = await Promise.all([api('GET', 'nodes'), api('GET', 'leveret/sets')]);
  const nodes = ['east', 'east', '<b>west'].map((zone, at) => ({ ...node, name: `rabbit@n${at}`, zone }));
  const members = [0, 2, 7].map((behind, at) => ({ node: nodes[at].name, state: at ? 'follower' : 'leader', entries_behind: behind }));
  const sets = [0, 1].map((id) => ({ ...topology, id, leader: 'rabbit@n0', home_zone: 'east', members }));
  const page = await visit(t, '#/exchanges');
  await page.route('**/api/nodes', (route) => route.fulfill({ json: nodes }));
  await page.route('**/api/leveret/sets', (route) => route.fulfill({ json: sets }));
  await page.evaluate(() => (location.hash = '#/cluster-name'));
  const rows = page.getByTestId('table-cluster-zones').locator('tbody tr');
  await rows.filter({ hasText: 'leads the topology' }).waitFor();
  const cells = (zone) => rows.filter({ hasText: zone }).locator('[data-cell]').allTextContents();
  assert.deepEqual(await cells('east'), ['east leads the topology', '2 of 2 up', '1', '1', '2']);
  assert.deepEqual(await cells('west'), ['<b>west', '1 of 1 up', '0', '0', '7']);
  await assertAccessible(page);
});
