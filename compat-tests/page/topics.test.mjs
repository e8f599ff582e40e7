// pages/topics.js
import assert from 'node:assert/strict';
import { createHmac, randomInt } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { test } from 'node:test';
import { api, assertAccessible, onCleanup, path, queue, unique, until, url, visit } from './harness.mjs';

const skip = (await api('GET', 'leveret/topics')) ? false : 'this broker has no topics';
const row = (page, table, text) => page.getByTestId(`table-${table}`).getByRole('row').filter({ hasText: text });

/** Returns a function that sends a CMQ action with a new access key. */
async function cmqClient(t) {
  const { id, secret } = await api('POST', 'leveret/keys', {});
  onCleanup(t, () => api('DELETE', path`leveret/keys/${id}`));
  const { listeners } = await api('GET', 'overview');
  const address = `${new URL(url).hostname}:${listeners.find(({ protocol }) => protocol === 'http/queues').port}/v2/index.php`;
  return async (Action, parameters) => {
    const common = { SecretId: id, SignatureMethod: 'HmacSHA256', Timestamp: Math.floor(Date.now() / 1000), Nonce: randomInt(2 ** 31) };
    const query = new URLSearchParams({ Action, ...common, ...parameters });
    query.sort();
    const signed = `GET${address}?${[...query].map((pair) => pair.join('=')).join('&')}`;
    query.set('Signature', createHmac('sha256', secret).update(signed).digest('base64'));
    const response = await (await fetch(`http://${address}?${query}`)).json();
    assert.equal(response.code, 0, `${Action}: ${response.message}`);
  };
}

/** Creates a topic, and returns functions that subscribe and publish to it. */
async function topic(t) {
  const cmq = await cmqClient(t);
  const topicName = unique('topic').replaceAll('.', '-');
  await cmq('CreateTopic', { topicName });
  onCleanup(t, () => cmq('DeleteTopic', { topicName }));
  return {
    name: topicName,
    async subscribe(subscriptionName, parameters) {
      await cmq('Subscribe', { topicName, subscriptionName, ...parameters });
      onCleanup(t, () => cmq('Unsubscribe', { topicName, subscriptionName }));
    },
    publish: (tag) => cmq('PublishMessage', { topicName, msgBody: 'text', 'msgTag.1': tag }),
  };
}

/** Creates a topic whose subscription `hook` has one message, and an endpoint that responds with `endpoint.status`, at first 500. */
async function failingSubscription(t) {
  const endpoint = { status: 500 };
  const server = createServer((request, response) => request.resume().on('end', () => response.writeHead(endpoint.status).end()));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  onCleanup(t, () => server.close().closeAllConnections());
  const news = await topic(t);
  const address = `127.0.0.1:${server.address().port}/hook`;
  await news.subscribe('hook', { protocol: 'http', endpoint: `http://ann:hunter2@${address}?key=hunter2`, 'filterTag.1': 'urgent' });
  await news.publish('urgent');
  const read = () => api('GET', path`leveret/subscriptions/${'/'}/${news.name}/hook`);
  await until(async () => (await read()).delivery_stats.retries > 0);
  return { news, endpoint, address, read };
}

test('a failing subscription shows its endpoint, filter, backlog and last error, and recovers', { skip }, async (t) => {
  const { news, endpoint, address } = await failingSubscription(t);
  const page = await visit(t, '#/topics');
  await assertAccessible(page);
  await row(page, 'topics', news.name).getByRole('link').click();
  const listed = row(page, 'topic-subscriptions', 'hook');
  for (const text of ['failing', `http://****@${address}?****`, 'tags: urgent', '500']) await listed.getByText(text).first().waitFor();
  await assertAccessible(page);
  await listed.getByRole('link', { name: 'hook' }).click();
  await page.getByTestId('subscription-failure').getByText(/500/).first().waitFor();
  assert.equal(await page.getByTestId('backlog').textContent(), '1');
  assert.notEqual(await page.getByTestId('count-retries').textContent(), '0');
  assert.equal(await page.getByTestId('count-dropped').textContent(), '0');
  assert.ok(!(await page.content()).includes('hunter2'));
  await assertAccessible(page);

  endpoint.status = 200;
  await news.publish('urgent');
  await page.getByTestId('subscription-failure').waitFor({ state: 'detached' });
  await page.locator('.title').getByText('active', { exact: true }).waitFor();
});

test('a subscription’s queue links to the subscription, and is not said to lack consumers', { skip }, async (t) => {
  const { news, read } = await failingSubscription(t);
  const name = (await read()).queue;
  const page = await visit(t, '#/graph');
  await page.getByText('1 message, subscription').first().waitFor();
  await page.goto(`${url}#/${path`queues/${'/'}/${name}`}`);
  const owner = page.getByTestId('queue-subscription');
  await owner.waitFor();
  assert.equal(await page.getByText('no consumers').count(), 0);
  await assertAccessible(page);
  await owner.getByRole('link', { name: 'hook' }).click();
  await page.getByTestId('subscription-failure').waitFor();
  assert.ok(page.url().endsWith(`#/subscriptions/%2F/${news.name}/hook`));
});

test('a subscription that is a binding links to its endpoint queue', { skip }, async (t) => {
  const target = await queue(t);
  const news = await topic(t);
  await news.subscribe('direct', { protocol: 'queue', endpoint: target, notifyContentFormat: 'SIMPLIFIED' });
  const page = await visit(t, '#/subscriptions');
  await row(page, 'subscriptions', news.name).getByRole('link', { name: 'direct' }).click();
  await page.getByTestId('section-subscription-deliveries').getByRole('link', { name: target }).waitFor();
});

test('the pages of topics and subscriptions fit a phone', { skip }, async (t) => {
  const { news } = await failingSubscription(t);
  for (const address of ['#/topics', `#/topics/%2F/${news.name}`, '#/subscriptions', `#/subscriptions/%2F/${news.name}/hook`]) {
    const page = await visit(t, address, { viewport: { width: 390, height: 800 } });
    assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= 390, address);
  }
});
