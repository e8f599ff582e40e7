// The UI while nodes stop and restart.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { binary, stopCluster, startCluster } from './cluster.mjs';
import { assertAccessible, navigate, onCleanup, path, unique, until, visit } from './harness.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';
/** The browser logs this error for each request to a node that is down or still starting. */
const expected = ['Failed to load resource'];

test('when one of three nodes is killed, the UI shows it as unreachable and the others keep working', { skip }, async (t) => {
  const [node, , dead] = await startCluster();
  const name = unique('survives');
  await node.api('PUT', path`queues/${'/'}/${name}`, { durable: true, arguments: { 'x-queue-type': 'quorum' } });
  const page = await visit(t, '#/nodes', { base: node.base, expected, refresh: 1 });
  const row = page.getByTestId('section-members').getByRole('row').filter({ hasText: dead.name });
  await row.getByText('running', { exact: true }).waitFor();
  await dead.stop('SIGKILL');
  await row.getByText('unreachable').waitFor();
  await row.getByRole('link', { name: dead.name }).click();
  await page.getByText('This node is not responding.').waitFor();
  await until(async () => {
    const status = (await node.api('GET', path`queues/quorum/${'/'}/${name}/status`).catch(() => null)) ?? [];
    return status.some((row) => row['Raft State'] === 'leader' && row['Node Name'] !== dead.name);
  }, 'the others have a leader');
  await page.evaluate(() => (location.hash = '#/sets'));
  const sets = page.locator('.table-sets .scroller');
  await sets.getByText('unreachable').first().waitFor();
  await sets.locator('.meter').first().waitFor();
  assert.equal(await sets.evaluate((one) => one.scrollWidth - one.clientWidth), 0, 'the broker sets fit 1,280 pixels');
  await page.evaluate(() => (location.hash = '#/'));
  await page.getByRole('heading', { name: 'The cluster is degraded' }).waitFor();
  await page.getByTestId('outage').getByText(`forget_cluster_node ${dead.name}`).waitFor();
  await page.getByTestId('finding').filter({ hasText: 'it has been unreachable' }).waitFor({ state: 'detached' });
  await page.evaluate((to) => (location.hash = to), `#/${path`queues/${'/'}/${name}`}`);
  await page.locator('[data-testid=section-queue-publish] > summary').click();
  await page.getByTestId('field-payload').fill('two are enough');
  await page.getByTestId('submit-publish').click();
  await until(async () => (await node.api('GET', path`queues/${'/'}/${name}`).catch(() => null))?.messages === 1, 'the message is queued');
  dead.start();
  await page.evaluate(() => (location.hash = '#/nodes'));
  await row.getByText('running', { exact: true }).waitFor();
  await node.waitForNodes(3);
});

test('without quorum the outage is one entry, and partitions and traces show what is missing', { skip }, async (t) => {
  const [node, ...others] = await startCluster();
  const name = unique('waits');
  await node.api('PUT', path`queues/${'/'}/${name}`, { durable: true });
  await node.api('POST', path`exchanges/${'/'}/amq.default/publish`, {
    routing_key: name,
    payload: 'x',
    payload_encoding: 'string',
    properties: {},
  });
  const voters = (set) => set.members.filter(({ state }) => state === 'leader' || state === 'follower').length;
  await until(async () => (await node.api('GET', 'leveret/sets')).every((set) => voters(set) === 3), 'every set has three voters');
  await Promise.all(others.map((other) => other.stop('SIGKILL')));
  const page = await visit(t, '#/', { base: node.base, expected, refresh: 1 });
  for (const other of others) await page.getByTestId('nodes-down').getByRole('link', { name: other.name }).waitFor();
  await page
    .getByTestId('leaderless')
    .getByText(/^The topology and \d+ broker sets? have no leader\. An election needs/)
    .waitFor();
  await page.getByTestId('queues-unavailable').getByRole('link', { name }).waitFor();
  await page
    .getByTestId('outage')
    .getByText(/^Start or reconnect .*leveret cluster recover 0/)
    .waitFor();
  await page
    .getByTestId('attention')
    .getByText(/no quorum|unreachable|unavailable/)
    .first()
    .waitFor({ state: 'detached' });
  await page.getByTestId('chart-lengths').getByText('Unknown').waitFor();
  assert.match(await page.getByTestId('chart-lengths').getByRole('slider').getAttribute('aria-valuetext'), /Total –/);
  await assertAccessible(page);

  const open = (route) => navigate(page, () => page.evaluate((to) => (location.hash = to), route));
  await open(`#/${path`queues/${'/'}/${name}`}`);
  const partitions = page.getByTestId('table-partitions');
  await partitions.getByText('unavailable', { exact: true }).waitFor();
  assert.equal(await partitions.getByText('active', { exact: true }).count(), 0);
  await open('#/trace');
  for (const other of others) await page.getByTestId('partial').getByText(other.name).waitFor();
  assert.equal(await page.getByText('No events').count(), 0);
  for (const list of ['connections', 'channels', 'consumers']) {
    await open(`#/${list}`);
    for (const other of others) await page.getByTestId('partial').getByText(other.name).waitFor();
  }
  await open('#/sets');
  await page.getByTestId('section-scheduling').getByText('unknown', { exact: true }).waitFor();
  assert.equal(await page.getByText('has made no decisions').count(), 0);
  await open('#/cluster-name');
  const { leveret_version: version } = await node.api('GET', 'overview');
  await page.getByTestId('table-cluster-nodes').getByText(version, { exact: true }).waitFor();
  await page.getByTestId('outage').getByText('leveret cluster recover 0').waitFor();
  await page
    .getByLabel('Needs attention')
    .getByText(/no quorum|unreachable/)
    .first()
    .waitFor({ state: 'detached' });
  for (const other of others) other.start();
  await page.getByTestId('outage').waitFor({ state: 'detached' });
  await node.waitForNodes(3);
});

test('an open page reports a broker restart and recovers automatically', { skip }, async (t) => {
  const [node] = await startCluster();
  onCleanup(t, stopCluster);
  const name = unique('stays');
  await node.api('PUT', path`queues/${'/'}/${name}`, { durable: true });
  const page = await visit(t, '#/queues', { base: node.base, expected, refresh: 1 });
  const link = page.getByTestId('table-queues').getByRole('link', { name });
  await link.waitFor();
  await node.stop();
  await page.getByTestId('notice').getByText('Cannot reach the broker.').waitFor();
  assert.ok(await link.isVisible(), 'the loaded data stays visible');
  node.start();
  await page.getByTestId('retry').waitFor({ state: 'detached' });
  await link.click();
  await page.getByRole('heading', { name }).waitFor();
});
