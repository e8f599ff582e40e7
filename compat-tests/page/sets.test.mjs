// pages/sets.js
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
