// pages/trace.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, isLeveret, path, publish, queue, navigate, unique, until, user, visit } from './harness.mjs';

const leveret = await isLeveret();
const skip = leveret ? false : 'only Leveret traces messages';
const hasTraces = leveret && (await api('GET', path`leveret/trace/${'/'}?since=0s&count=1`)) !== null;

const at = (seconds) => Date.UTC(2027, 0, 31, 12) + seconds * 1000;
const uid = '01JKZ6';
const common = { uid, vhost: '/', user: 'shop', connection: '10.0.0.7:51234 -> 10.0.0.2:5672', client: 'checkout', node: 'rabbit@a' };
const EVENTS = [
  {
    ...common,
    time: at(0),
    event: 'published',
    exchange: 'orders',
    routing_key: 'order.created',
    queues: ['billing', 'audit'],
    payload_bytes: 412,
    channel: 1,
    properties: { message_id: 'order-4711', headers: { tenant: '<i>t1</i>', 'x-message-uid': uid } },
  },
  { ...common, time: at(0.012), event: 'delivered', queue: 'billing', consumer_tag: 'worker', lease: '9.1', leased_until: at(1800) },
  { ...common, time: at(2), event: 'released', queue: 'billing', lease: '9.1' },
  { ...common, time: at(2.1), event: 'delivered', queue: 'billing', consumer_tag: 'worker', redelivered: true, lease: '10.1' },
  { ...common, time: at(2.5), event: 'rejected', queue: 'billing', lease: '10.1' },
  {
    uid,
    vhost: '/',
    time: at(2.5),
    event: 'dead-lettered',
    queue: 'billing',
    reason: 'rejected',
    exchange: '',
    routing_key: 'failed',
    queues: ['failed'],
  },
  { uid, time: at(90), event: 'expired', queue: 'audit', implied: true },
  { uid, time: at(91), event: 'something-new', queue: 'audit' },
];

/** Opens the Trace page with mocked trace responses. */
async function openWithMock(t, respond) {
  const page = await visit(t);
  const requests = [];
  await page.route('**/api/leveret/trace/**', (route) => {
    const query = new URL(route.request().url()).searchParams;
    requests.push(Object.fromEntries(query));
    return route.fulfill({ json: respond(query) });
  });
  // The UI checks for the trace API only at login.
  if (!hasTraces) await page.reload();
  await page.getByRole('link', { name: 'Trace' }).click();
  return [page, requests];
}

test('a traced message is shown as a timeline', { skip }, async (t) => {
  const [page, requests] = await openWithMock(t, (query) => ({ items: query.get('message_id') ? EVENTS : [], next: null }));
  await page.getByText('No events').waitFor();
  await page.getByTestId('field-message_id').fill('order-4711');
  await navigate(page, () => page.getByTestId('submit-trace').click());
  const timeline = page.getByTestId('life');
  await timeline.getByRole('heading', { name: 'order-4711' }).waitFor();
  assert.equal(await timeline.locator('li time').count(), EVENTS.length);
  for (const text of [
    'billing dead-lettered',
    'failed ready',
    'audit expired',
    '+12 ms',
    'Redelivered',
    'its consumer disconnected',
    'something-new',
  ])
    await timeline.getByText(text).first().waitFor();
  await timeline.getByText('Properties and headers').click();
  await timeline.getByText('<i>t1</i>').waitFor();
  assert.equal(requests.at(-1).message_id, 'order-4711');
  // A numeric message ID must not be formatted as a time.
  await page.getByTestId('field-message_id').fill('1801396800250');
  await navigate(page, () => page.getByTestId('submit-trace').click());
  await until(() => requests.at(-1).message_id === '1801396800250');
  await page.waitForFunction(() => document.querySelector('[name=message_id]').value === '1801396800250');
  await assertAccessible(page);
});

test('the events of a queue are listed and link to their timelines', { skip }, async (t) => {
  const [page, requests] = await openWithMock(t, (query) => ({ items: EVENTS, next: query.get('uid') ? null : at(100) }));
  await page.getByTestId('field-queue').fill('billing');
  await page.getByTestId('field-since').fill('2h');
  await navigate(page, () => page.getByTestId('submit-trace').click());
  await page.getByRole('link', { name: 'Next ›' }).click();
  await until(() => requests.at(-1).since === String(at(100)) && requests.at(-1).queue === 'billing');
  await page.getByTestId('table-events').getByRole('link', { name: 'View trace' }).first().click();
  await page.getByTestId('life').waitFor();
  assert.deepEqual(requests.at(-1), { uid });
});

test('Trace is not in the menu without the trace API or the monitoring tag', { skip }, async (t) => {
  const page = await visit(t, '#/queues', hasTraces ? { as: await user(t, 'management') } : {});
  // Once this link appears, the UI has finished probing the broker's API.
  await page.getByRole('link', { name: 'Access Keys' }).waitFor();
  assert.equal(await page.getByRole('link', { name: 'Trace', exact: true }).count(), 0);
});

test(
  'a traced message can be found by its ID and from its queue',
  { skip: skip || (!hasTraces && 'this broker has no traces') },
  async (t) => {
    const name = await queue(t, 'traced', { arguments: { 'x-trace': true } });
    const id = unique('message');
    await publish(name, 'hello', { message_id: id });
    await publish(name, 'kept', { message_id: `${id}.kept` });
    await api('POST', path`queues/${'/'}/${name}/get`, { count: 1, ackmode: 'ack_requeue_false', encoding: 'auto' });
    // Wait for the events, because the broker writes them asynchronously and the page reads them only once.
    const traceOf = async (of) => (await api('GET', `${path`leveret/trace/${'/'}`}?message_id=${of}`)).items;
    const consumed = ({ event, lease }) => event === 'acked' || (event === 'delivered' && !lease);
    await until(async () => (await traceOf(id)).some(consumed) && (await traceOf(`${id}.kept`)).length > 0);
    const page = await visit(t, `#/trace?message_id=${id}`);
    await page.getByTestId('life').getByText(`${name} consumed`).waitFor();
    await page.evaluate((to) => (location.hash = to), `#/${path`queues/${'/'}/${name}`}/messages`);
    await page.getByTestId('show-message').click();
    await page.getByTestId('dialog').getByRole('link', { name: 'View trace' }).click();
    await page.getByTestId('life').getByText(`${name} ready`).waitFor();
  },
);
