// MQTT and STOMP clients: stomp.js in the browser, and the pages that show their connections.
import assert from 'node:assert/strict';
import { join } from 'node:path';
import { after, before, describe, test } from 'node:test';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { assertAccessible, until, visit } from './harness.mjs';
import { connectMqtt, MQTT_LISTENER } from './mqtt-client.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';
const STOMP_JS = join(import.meta.dirname, 'node_modules/@stomp/stompjs/bundles/stomp.umd.js');
let node;

const portOf = async (protocol) => (await node.api('GET', 'overview')).listeners.find((one) => one.protocol === protocol).port;

/** Opens a page with a connected stomp.js client. `next()` in the page returns the next message, or 'connected' after each login. */
async function openStompPage(t) {
  // The UI's Content-Security-Policy forbids other scripts and ports.
  const page = await visit(t, '#/', { base: node.url, refresh: 0, bypassCSP: true });
  await page.addScriptTag({ path: STOMP_JS });
  await page.evaluate(
    async (brokerURL) => {
      const reader = new ReadableStream({ start: (events) => (globalThis.record = (event) => events.enqueue(event)) }).getReader();
      globalThis.next = async () => (await reader.read()).value;
      globalThis.client = new globalThis.StompJs.Client({
        brokerURL,
        connectHeaders: { login: 'guest', passcode: 'guest' },
        reconnectDelay: 100,
        // The intervals outlast any stall of a busy host. Without heartbeats, the broker would close an idle WebSocket after a minute.
        heartbeatIncoming: 3_600_000,
        heartbeatOutgoing: 3_600_000,
        splitLargeFrames: true,
        onConnect: () => globalThis.record('connected'),
      });
      globalThis.client.activate();
      await globalThis.next();
    },
    `ws://127.0.0.1:${await portOf('http/web-stomp')}/ws`,
  );
  return page;
}

describe('clients of other protocols', { skip }, () => {
  before(async () => {
    await stopCluster();
    [node] = await startCluster(1, { ...MQTT_LISTENER, 'web_stomp.tcp.listener': '127.0.0.1:0' });
  });
  after(stopCluster);

  test('stomp.js exchanges text, large and binary messages, and gets replies', async (t) => {
    const page = await openStompPage(t);
    const seen = await page.evaluate(async () => {
      const { client, next, record } = globalThis;
      const destination = '/topic/browser';
      client.onUnhandledMessage = record;
      client.subscribe(destination, record, { ack: 'client', 'prefetch-count': '1' });
      client.publish({ destination, body: 'grüße', headers: { note: 'a:b\n', 'reply-to': '/temp-queue/answers' } });
      client.publish({ destination, body: 'é'.repeat(100_000) });
      client.publish({ destination, binaryBody: Uint8Array.of(255, 0, 254) });
      const text = await next();
      client.publish({ destination: text.headers['reply-to'], body: 'answer' });
      const reply = await next();
      text.ack();
      const large = await next();
      large.ack();
      const binary = [...(await next()).binaryBody];
      return [client.webSocket.protocol, text.body, text.headers.note, reply.body, large.body === 'é'.repeat(100_000), binary];
    });
    assert.deepEqual(seen, ['v12.stomp', 'grüße', 'a:b\n', 'answer', true, [255, 0, 254]]);
  });

  test('stomp.js reconnects after the UI has closed its connection, and gets its message again', async (t) => {
    const browser = await openStompPage(t);
    const receive = () =>
      browser.evaluate(async () => {
        globalThis.client.subscribe('/queue/browser', globalThis.record, { ack: 'client', id: 'work' });
        globalThis.client.publish({ destination: '/queue/browser' });
        return (await globalThis.next()).headers.redelivered;
      });
    assert.equal(await receive(), 'false');
    const page = await visit(t, '#/consumers', { base: node.base, expected: ['404'] });
    await page.getByRole('row').filter({ hasText: 'T_work' }).getByRole('link', { name: '(1)' }).click();
    await page.locator('a[href^="#/connections/"]').first().click();
    await page.getByText('Web STOMP 1.2').waitFor();
    await page.locator('[data-testid=section-connection-close] > summary').click();
    await page.getByTestId('close').click();
    await page.getByTestId('confirm').click();
    assert.equal(await browser.evaluate(() => globalThis.next()), 'connected');
    await until(async () => (await node.api('GET', 'queues/%2F/browser')).messages_ready === 1);
    assert.equal(await receive(), 'true');
  });

  test('an MQTT client is found by its client ID, and its consumers lead to its connection', async (t) => {
    await connectMqtt(t, node, 'boiler');
    await connectMqtt(t, node, 'freezer');
    const page = await visit(t, '#/connections', { base: node.base });
    const cell = (name) => page.getByRole('cell', { name, exact: true });
    const link = (name) => page.getByRole('link', { name, exact: true });
    await link('freezer').waitFor();
    await page.getByTestId('search-connections').fill('boil');
    await link('freezer').waitFor({ state: 'detached' });
    await link('boiler').waitFor();
    await page.goto(`${node.base}#/consumers`);
    await cell('mqtt-subscription-boilerqos0').waitFor();
    await page.getByRole('row').filter({ hasText: 'mqtt-subscription-boilerqos1' }).getByRole('link', { name: '(0)' }).click();
    await page.getByRole('heading', { name: 'boiler', exact: true }).waitFor();
    const subscriptions = page.getByTestId('table-mqtt-subscriptions');
    await subscriptions.getByRole('row', { name: 'a 0 mqtt-subscription-boilerqos0' }).getByRole('link').waitFor();
    await subscriptions.getByRole('row', { name: 'b/+ 1 mqtt-subscription-boilerqos1' }).getByRole('link').waitFor();
    assert.equal(await page.getByText('Authentication', { exact: true }).count(), 0);
    assert.equal(await page.getByTestId('section-connection-channels').count(), 0);
    await assertAccessible(page);
  });

  test('MQTT sessions, subscriptions and retained messages are found, inspected and deleted', async (t) => {
    await connectMqtt(t, node, '<i>oven');
    await connectMqtt(t, node, 'kettle');
    const page = await visit(t, '#/mqtt', { base: node.base });
    const link = (name) => page.getByRole('link', { name, exact: true });
    const remove = async (list, text) => {
      const row = page.getByTestId(`table-${list}`).getByRole('row').filter({ hasText: text });
      await row.getByRole('checkbox').check();
      await page.getByTestId(`action-${list}`).click();
      await page.getByTestId('confirm').click();
      await row.waitFor({ state: 'detached' });
    };
    await link('state/<i>oven').click();
    await page.getByTestId('payload').getByText('<b>on</b>').waitFor();
    await page.goBack();
    await link('<i>oven').click();
    await remove('session-subscriptions', 'b/+');
    await link('mqtt-subscription-<i>ovenqos0').waitFor();
    await page.goBack();
    await link('kettle').waitFor();
    await page.getByTestId('search-mqtt-sessions').fill('oven');
    await link('kettle').waitFor({ state: 'detached' });
    await remove('mqtt-retained', 'oven');
    await remove('mqtt-sessions', 'oven');
    assert.equal((await node.api('GET', 'leveret/mqtt/sessions/%2F/kettle')).subscription_count, 2);
  });
});
