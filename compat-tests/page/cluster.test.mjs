// pages/cluster.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, unique, user, visit } from './harness.mjs';

test('the cluster page lists the nodes and renames the cluster, which updates the header', async (t) => {
  const before = await api('GET', 'cluster-name');
  const name = unique('cluster');
  onCleanup(t, () => api('PUT', 'cluster-name', before));
  const page = await visit(t, '#/cluster-name');
  for (const node of await api('GET', 'nodes')) await page.getByRole('link', { name: node.name }).first().waitFor();
  await assertAccessible(page);
  await page.getByTestId('field-name').fill(name);
  await page.getByTestId('submit-cluster-name').click();
  await page.getByTestId('cluster-name').getByText(name).waitFor();
  await page.getByRole('heading', { name }).waitFor();
  assert.deepEqual(await api('GET', 'cluster-name'), { name });
});

test('a monitoring user can see the cluster but cannot rename it', async (t) => {
  const page = await visit(t, '#/cluster-name', { as: await user(t, 'monitoring') });
  await page.getByTestId('section-cluster-nodes').waitFor();
  assert.equal(await page.getByTestId('submit-cluster-name').count(), 0);
});
