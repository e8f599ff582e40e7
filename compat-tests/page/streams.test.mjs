// AMQP 1.0 and stream protocol clients on the pages of connections and streams, and the form for super streams.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { after, before, describe, test } from 'node:test';
import rhea from 'rhea';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { assertAccessible, onCleanup, path, until, visit, waitForToast } from './harness.mjs';
import { streamClient } from './stream-client.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';
/** A name that must appear as text, and that needs encoding in a path. */
const MARKUP = '<b>a/b?c</b>';
let node;

const declareStream = (name) => node.api('PUT', path`queues/%2F/${name}`, { durable: true, arguments: { 'x-queue-type': 'stream' } });

async function connectStreamClient(t, name) {
  const { listeners } = await node.api('GET', 'overview');
  return streamClient(t, listeners.find((one) => one.protocol === 'stream').port, name);
}

/** Waits until a table has these rows. Each expected row names some of the columns, by their labels. */
async function waitForRows(page, id, expected) {
  const read = () =>
    page.getByTestId(`table-${id}`).evaluateAll((tables) =>
      tables.flatMap((table) => {
        const labels = [...table.querySelectorAll('thead tr:last-child th')].map((cell) => cell.textContent.trim());
        const rows = [...table.querySelectorAll('tbody tr')].filter((row) => row.cells.length === labels.length);
        return rows.map((row) => Object.fromEntries(labels.map((label, at) => [label, row.cells[at].textContent])));
      }),
    );
  const matches = (row, at) => Object.entries(expected[at]).every(([label, value]) => row[label] === value);
  let rows;
  await until(async () => (rows = await read()).length === expected.length && rows.every(matches)).catch(() =>
    assert.deepEqual(rows, expected),
  );
}

describe('AMQP 1.0 and the stream protocol', { skip }, () => {
  before(async () => {
    await stopCluster();
    // Without heartbeats, an AMQP 1.0 connection survives a stall of the test process.
    [node] = await startCluster(1, { 'stream.listeners.tcp.1': '127.0.0.1:0', heartbeat: 0 });
  });
  after(stopCluster);

  test('the page of an AMQP 1.0 connection shows its container ID, sessions and links', async (t) => {
    await declareStream('readings');
    const login = { host: node.host, port: node.amqpPort, username: 'guest', password: 'guest', reconnect: false };
    const connection = rhea.create_container({ id: MARKUP }).connect(login);
    connection.on('disconnected', () => {});
    onCleanup(t, () => connection.close());
    const sender = connection.open_sender({ name: MARKUP, target: '/queues/readings' });
    await once(sender, 'sendable');
    sender.send({ body: 'one' });
    await once(sender, 'accepted');
    const session = connection.create_session();
    session.begin();
    const source = { address: '/queues/readings', filter: { start: rhea.types.wrap_described('first', 'rabbitmq:stream-offset-spec') } };
    const receiver = session.open_receiver({ name: 'reader', source, credit_window: 0, autoaccept: false });
    receiver.add_credit(5);
    await once(receiver, 'message');

    const page = await visit(t, '#/connections', { base: node.base });
    await page.getByRole('row').filter({ hasText: MARKUP }).getByRole('link').click();
    await page.getByTestId('section-connection-details').getByText(MARKUP).waitFor();
    await waitForRows(page, 'sessions', [{ Session: '0' }, { Session: '1' }]);
    await waitForRows(page, 'incoming-links', [
      { Session: '0', Name: MARKUP, 'Target address': '/queues/readings', 'Delivery count': '1' },
    ]);
    await waitForRows(page, 'outgoing-links', [{ Session: '1', Name: 'reader', Credit: '4', Filters: 'start first' }]);
    await assertAccessible(page);
    await page.getByRole('link', { name: 'readings', exact: true }).click();
    await page.getByRole('heading', { name: 'readings' }).waitFor();
  });

  test('stream publishers and consumers appear on the pages of their connection and of their stream', async (t) => {
    await Promise.all([MARKUP, 'other'].map(declareStream));
    const client = await connectStreamClient(t, 'meter');
    await client.declarePublisher(3, MARKUP, MARKUP);
    await client.publish(3, 40);
    await client.subscribe(1, MARKUP, 1);
    await until(async () => (await node.api('GET', 'stream/consumers'))[0]?.consumed === 1);
    await client.publish(3, 41);
    await client.publish(3, 42);
    for (const id of [2, 4]) await client.subscribe(id, 'other', 7, { 'single-active-consumer': 'true', name: 'group' });

    const page = await visit(t, '#/stream/connections', { base: node.base });
    await page.getByRole('row').filter({ hasText: 'meter' }).getByRole('link').click();
    const publisher = { ID: '3', Reference: MARKUP, Published: '3', Confirmed: '3', Errored: '0' };
    const lagging = { ID: '1', Consumed: '1', Offset: '0', 'Offset lag': '2', Credits: '0', Activity: 'up' };
    await waitForRows(page, 'connection-stream-publishers', [{ ...publisher, Stream: MARKUP }]);
    const group = [
      { Stream: 'other', Activity: 'single active' },
      { ID: '4', Credits: '7', Activity: 'waiting' },
    ];
    await waitForRows(page, 'connection-stream-consumers', [lagging, ...group]);
    await page.getByTestId('table-connection-stream-publishers').getByRole('link').click();
    await waitForRows(page, 'queue-stream-publishers', [publisher]);
    await waitForRows(page, 'queue-stream-consumers', [lagging]);
    await waitForRows(page, 'publisher-sequences', [{ 'Publisher reference': MARKUP, 'Last publishing ID': '42' }]);
    await assertAccessible(page);
    await page.getByTestId('table-queue-stream-consumers').getByRole('link').click();
    await page.getByRole('heading', { name: 'meter' }).waitFor();
  });

  test('an administrator can reset one stored offset, and other users can only see it', async (t) => {
    await declareStream('audit');
    const client = await connectStreamClient(t, 'auditor');
    client.storeOffset(MARKUP, 'audit', 7);
    client.storeOffset('kept', 'audit', 9);
    const offsets = async () => (await node.api('GET', 'stream/%2F/audit/tracking')).offsets;
    await until(async () => (await offsets()).kept === 9);
    const rows = [
      { 'Consumer reference': MARKUP, Offset: '7' },
      { 'Consumer reference': 'kept', Offset: '9' },
    ];

    await node.api('PUT', 'users/viewer', { password: 'secret', tags: 'management' });
    await node.api('PUT', 'permissions/%2F/viewer', { configure: '.*', write: '.*', read: '.*' });
    const viewer = await visit(t, '#/queues/%2F/audit', { base: node.base, as: { name: 'viewer', password: 'secret' } });
    await waitForRows(viewer, 'stored-offsets', rows);
    assert.equal(await viewer.getByTestId('table-stored-offsets').getByRole('checkbox').count(), 0);

    const page = await visit(t, '#/queues/%2F/audit', { base: node.base });
    await page.getByTestId('table-stored-offsets').getByRole('row').filter({ hasText: MARKUP }).getByRole('checkbox').check();
    await page.getByTestId('reset-offset').click();
    await page.getByTestId('confirm').click();
    await waitForRows(page, 'stored-offsets', [rows[1]]);
    assert.deepEqual(await offsets(), { kept: 9 });
  });

  test('the form creates a super stream from a number of partitions or from binding keys', async (t) => {
    const partitions = async (name) =>
      (await node.api('GET', `exchanges/%2F/${name}/bindings/source`)).map((one) => one.destination).sort();
    const page = await visit(t, '#/queues', { base: node.base, expected: ['400'] });
    const submit = async (name) => {
      await page.getByTestId('field-name').fill(name);
      await page.getByTestId('submit-add-super-stream').click();
    };
    await page.locator('[data-testid=section-add-queue] > summary').click();
    await page.getByRole('link', { name: 'Add a super stream' }).click();
    await page.getByTestId('field-partitions').fill('2');
    await page.getByRole('button', { name: 'Max time retention' }).click();
    await submit('invoices');
    await waitForToast(page, 'Super stream invoices added.');
    assert.deepEqual(await partitions('invoices'), ['invoices-0', 'invoices-1']);
    assert.equal((await node.api('GET', 'queues/%2F/invoices-1')).arguments['x-max-age'], '7D');

    await page.getByTestId('field-routing').selectOption('keys');
    await page.getByTestId('field-keys').fill('emea, apac');
    await submit('invoices');
    await page.getByTestId('form-error').getByText('already exists').waitFor();
    await submit('sales');
    await waitForToast(page, 'Super stream sales added.');
    assert.deepEqual(await partitions('sales'), ['sales-apac', 'sales-emea']);
    await assertAccessible(page);
  });
});
