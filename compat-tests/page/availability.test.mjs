// The UI while nodes stop and restart.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { binary, stopCluster, startCluster } from './cluster.mjs';
import { assertAccessible, navigate, onCleanup, path, unique, until, visit } from './harness.mjs';
import { connectMqtt, MQTT_LISTENER } from './mqtt-client.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';
/** The browser logs this error for each request to a node that is down or still starting. */
const expected = ['Failed to load resource'];

const open = (page, route) => navigate(page, () => page.evaluate((to) => (location.hash = to), route));

/** Publishes to a queue, and waits until the node's own replica has a ready message and no consumer. */
async function fill(node, name) {
  const message = { routing_key: name, payload: 'x', payload_encoding: 'string', properties: {} };
  const publish = () => node.api('POST', path`exchanges/${'/'}/amq.default/publish`, message).catch(() => null);
  await until(async () => (await publish())?.routed, `a message is routed to ${name}`);
  await until(async () => {
    const queue = await node.api('GET', path`queues/${'/'}/${name}`).catch(() => null);
    return queue?.messages_ready > 0 && queue.consumers === 0;
  }, `a message waits in ${name}`);
}

/** Creates the session `offline`, which has a queued message, and the session `remote`, whose client is connected to `other`. */
async function createMqttSessions(t, node, other) {
  (await connectMqtt(t, node, 'offline', { cleanSession: false })).destroy();
  await connectMqtt(t, other, 'remote', { cleanSession: false });
  await fill(node, 'mqtt-subscription-offlineqos1');
  for (const list of ['sessions', 'retained'])
    await until(async () => (await node.api('GET', `leveret/mqtt/${list}`).catch(() => [])).length === 2, `the node lists the ${list}`);
}

/** Starts on the page of a queue without a quorum. */
async function checkQueueFigures(page, name) {
  const warning = /The figures may be out of date|The message counts are partial/;
  await page.locator('.title').getByText('minority', { exact: true }).waitFor();
  await page.getByText(warning).waitFor();
  await page.getByTestId('section-queue-details').getByText('Node', { exact: true }).waitFor({ state: 'detached' });
  await page.locator('[data-testid=section-queue-delete] > summary').click();
  for (const action of ['purge', 'delete']) {
    await page.getByTestId(action).click();
    await page.getByTestId('dialog').getByTestId('stale').waitFor();
    await page.getByRole('button', { name: 'Cancel' }).click();
    await page.getByTestId('dialog').waitFor({ state: 'hidden' });
  }
  await open(page, '#/queues');
  const row = page.getByRole('row').filter({ hasText: name });
  await row.getByText(/may be stale|partial counts/).waitFor();
  await open(page, '#/top');
  await page
    .getByTestId('table-busiest-largest')
    .getByText(/may be stale|partial counts/)
    .first()
    .waitFor();
  await page.getByTestId('section-busiest-sent').getByTestId('partial').waitFor();
  await open(page, '#/vhosts/%2F');
  await page.getByTestId('chart-lengths').getByText('Unknown').waitFor();
}

async function checkMqttWithoutQuorum(page, node) {
  await open(page, '#/mqtt');
  await page.getByTestId('stale').getByText('may be incomplete or out of date').waitFor();
  await page.getByRole('link', { name: 'state/remote' }).waitFor();
  // On a busy host, the client may have lost its connection before its node was killed.
  const row = page.getByTestId('table-mqtt-sessions').getByRole('row').filter({ hasText: 'remote' });
  await row.getByText(/^(unknown|disconnected)$/).waitFor();
  const state = await row.getByText(/^(unknown|disconnected)$/).innerText();
  await page.getByTestId('search-mqtt-sessions').fill(`state=${state} remote`);
  await page.getByText('1 of 2 sessions').waitFor();
  // A request that waits for a quorum also ends with 503, but its reason says that it timed out.
  for (const object of ['sessions/%2F/offline', 'retained/%2F/state%2Foffline']) {
    const outcome = () => node.api('GET', `leveret/mqtt/${object}`).catch((error) => error.message);
    await until(async () => /: 503 .* is unavailable: /.test(await outcome()), `the request for ${object} is refused`);
  }
}

/** Restores the quorum. A leader that is elected now has never reached the node that is still down, so it cannot know that node's lag. */
async function checkUnknownLag(node, returning, down) {
  let sets = await node.api('GET', 'leveret/sets');
  const terms = new Map(sets.map((set) => [set.id, set.term]));
  const member = (set, { name }) => set.members.find((one) => one.node === name);
  returning.start();
  await until(async () => {
    sets = await node.api('GET', 'leveret/sets').catch(() => null);
    return sets?.every((set) => set.leader && Number.isInteger(member(set, returning).entries_behind));
  }, 'every set has a leader that reports the lag');
  for (const set of sets) if (set.term > terms.get(set.id)) assert.equal(member(set, down).entries_behind, null, set.name);
}

test('when one of three nodes is killed, the UI shows it as unreachable and the others keep working', { skip }, async (t) => {
  const [node, , dead] = await startCluster(3, MQTT_LISTENER);
  const name = unique('survives');
  await node.api('PUT', path`queues/${'/'}/${name}`, { durable: true, arguments: { 'x-queue-type': 'quorum' } });
  const page = await visit(t, '#/nodes', { base: node.base, expected, refresh: 1 });
  const row = page.getByTestId('section-members').getByRole('row').filter({ hasText: dead.name });
  await row.getByText('up', { exact: true }).waitFor();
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
  await page.getByTestId('outage').getByText(`cluster forget ${dead.name}`).waitFor();
  await page
    .getByTestId('finding')
    .filter({ hasText: /it (is|has been) unreachable/ })
    .waitFor({ state: 'detached' });
  await page.evaluate((to) => (location.hash = to), `#/${path`queues/${'/'}/${name}`}`);
  await page.getByTestId('outage-banner').getByText('1 node is unreachable').waitFor();
  await page.locator('[data-testid=section-queue-publish] > summary').click();
  await page.getByTestId('field-payload').fill('two are enough');
  await page.getByTestId('submit-publish').click();
  await until(async () => (await node.api('GET', path`queues/${'/'}/${name}`).catch(() => null))?.messages === 1, 'the message is queued');
  dead.start();
  await page.evaluate(() => (location.hash = '#/nodes'));
  await row.getByText('up', { exact: true }).waitFor();
  await page.getByTestId('outage-banner').waitFor({ state: 'hidden' });
  await node.waitForNodes(3);
});

test('without quorum the outage is one entry, and the other pages show what is missing or out of date', { skip }, async (t) => {
  const [node, ...others] = await startCluster(3, MQTT_LISTENER);
  const name = unique('waits');
  await node.api('PUT', path`queues/${'/'}/${name}`, { durable: true });
  await fill(node, name);
  const voters = (set) => set.members.filter(({ state }) => state === 'leader' || state === 'follower').length;
  await until(async () => (await node.api('GET', 'leveret/sets')).every((set) => voters(set) === 3), 'every set has three voters');
  await createMqttSessions(t, node, others[1]);
  const page = await visit(t, '#/', { base: node.base, expected, refresh: 1 });
  const withoutConsumers = page.getByTestId('attention').locator('.watch li').filter({ hasText: 'no consumers' });
  await withoutConsumers.getByRole('link', { name }).waitFor();
  assert.equal(await withoutConsumers.getByText('mqtt-subscription-').count(), 0, 'an offline MQTT session needs no attention');

  await Promise.all(others.map((other) => other.stop('SIGKILL')));
  for (const other of others) await page.getByTestId('nodes-down').getByRole('link', { name: other.name }).waitFor();
  await page
    .getByTestId('leaderless')
    .getByText(/^The topology and \d+ broker sets? have no leader\. An election needs/)
    .waitFor();
  const stateOn = async (other) => (await node.api('GET', 'vhosts/%2F')).cluster_state[other.name];
  await until(async () => (await stateOn(others[0])) === 'nodedown', 'the vhost reports the stopped node');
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

  await open(page, `#/${path`queues/${'/'}/${name}`}`);
  const partitions = page.getByTestId('table-partitions');
  await partitions.getByText('unavailable', { exact: true }).waitFor();
  assert.equal(await partitions.getByText('active', { exact: true }).count(), 0);
  await checkQueueFigures(page, name);
  await checkMqttWithoutQuorum(page, node);
  await open(page, '#/trace');
  for (const other of others) await page.getByTestId('partial').getByText(other.name).waitFor();
  assert.equal(await page.getByText('No events').count(), 0);
  for (const list of ['connections', 'channels', 'consumers']) {
    await open(page, `#/${list}`);
    await page.getByTestId('outage-banner').getByText('Outage.').waitFor();
    for (const other of others) await page.getByTestId('partial').getByText(other.name).waitFor();
  }
  await open(page, '#/sets');
  await page.getByTestId('table-sets').getByText('unavailable', { exact: true }).first().waitFor();
  await page.getByTestId('section-scheduling').getByText('unknown', { exact: true }).waitFor();
  assert.equal(await page.getByText('has made no decisions').count(), 0);
  await open(page, '#/cluster-name');
  const { leveret_version: version } = await node.api('GET', 'overview');
  await page.getByTestId('table-cluster-nodes').getByText(version, { exact: true }).waitFor();
  await page.getByTestId('outage').getByText('leveret cluster recover 0').waitFor();
  await page
    .getByLabel('Needs attention')
    .getByText(/no quorum|unreachable/)
    .first()
    .waitFor({ state: 'detached' });
  await checkUnknownLag(node, ...others);
  others[1].start();
  await page.getByTestId('outage').waitFor({ state: 'detached' });
  await node.waitForNodes(3);
});

test('an open page reports a broker restart and recovers automatically', { skip }, async (t) => {
  const [node] = await startCluster(3, MQTT_LISTENER);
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
