// lib/partitions.js, and the scheduling parts of pages/sets.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { assertAccessible, onCleanup, path, until, visit } from './harness.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';

test('a queue that has failed over shows its partitions, and the sets page shows the decisions', { skip }, async (t) => {
  await stopCluster();
  const nodes = await startCluster(5, { 'leveret.cluster.failover_after': 3, 'leveret.cluster.sets_per_node': 1 });
  onCleanup(t, stopCluster);
  const [node] = nodes;
  const name = '<b>orders';
  const at = path`queues/${'/'}/${name}`;
  const voters = (set) => set.members.filter(({ state }) => state === 'leader' || state === 'follower').length;
  const isFormed = (set) => voters(set) === (set.id === 0 ? 5 : 3);
  await until(async () => (await node.api('GET', 'leveret/sets')).every(isFormed), 'every set has its voters');
  await node.api('PUT', at, { durable: true });
  const [{ set }] = (await node.api('GET', at)).partitions;
  const page = await visit(t, `#/${at}`, { base: node.base, expected: ['Failed to load resource'], refresh: 1 });
  const partitions = page.getByTestId('section-queue-partitions');
  await partitions
    .getByRole('row')
    .filter({ hasText: `set ${set}` })
    .getByText('active')
    .waitFor();
  assert.equal(await page.getByText('The message counts are partial.').count(), 0);

  const { members } = (await node.api('GET', 'leveret/sets')).find(({ id }) => id === set);
  const lost = nodes.filter((one) => one !== node && members.some((member) => member.node === one.name)).slice(0, 2);
  await Promise.all(lost.map((one) => one.stop('SIGKILL')));
  await page.getByTestId('partial').getByText('new messages are held').waitFor();
  await partitions
    .getByRole('row')
    .filter({ hasText: `set ${set}` })
    .getByText('unavailable')
    .waitFor();
  await partitions.getByText('held', { exact: true }).waitFor();
  await page.locator('.title').getByText('running').waitFor();
  await assertAccessible(page);

  await partitions.getByRole('link', { name: `set ${set}` }).click();
  const sets = page.getByTestId('table-sets');
  await sets
    .getByRole('row')
    .filter({ hasText: `set ${set}` })
    .getByText('unavailable', { exact: true })
    .waitFor();
  await sets.getByRole('meter').first().waitFor();
  await page.getByTestId('table-decisions').getByText(`failed over queue '${name}'`).waitFor();
  await assertAccessible(page);
});
