// lib/secondary.js and the time limits of lib/api.js: slow and failed requests.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { isLeveret, path, pauseClock, queue, until, visit } from './harness.mjs';

const skip = (await isLeveret()) ? false : 'needs Leveret';
const go = (page, address) => page.evaluate((to) => (location.hash = to), address);

test('the overview is shown while one request hangs, and takes its late response', { skip }, async (t) => {
  const page = await visit(t, '#/exchanges', { refresh: 0, locale: 'en' });
  // With a running clock, the held request would reach its time limit on a busy host.
  await pauseClock(page);
  const held = [];
  await page.route('**/api/leveret/doctor', (route) => held.push(route));
  await go(page, '#/');
  await until(() => held.length > 0);
  // The overview waits for a secondary request for less than a second.
  await page.clock.fastForward(1000);
  await page.getByTestId('chart-lengths').waitFor();
  await page.getByTestId('table-nodes').waitFor();
  await page
    .getByTestId('refreshed')
    .getByText(/still loading.*health checks/)
    .waitFor();
  assert.equal(await page.locator('.attention.fine').count(), 0, 'the page does not claim health before it knows');
  await held[0].fulfill({ json: { findings: [{ severity: 'warning', kind: 'node', subject: 'a node', problem: 'late finding' }] } });
  await page.getByTestId('finding').getByText('late finding').waitFor();
  assert.equal(held.length, 1, 'a late response starts no further request');
});

test('a failed peek is reported on the page of the queue, and can be retried', { skip }, async (t) => {
  const name = await queue(t, 'peeked', { messages: 1 });
  const page = await visit(t, '#/exchanges', { refresh: 0, expected: ['503'] });
  await page.route('**/api/leveret/queues/**', (route) => route.fulfill({ status: 503, json: { reason: 'no quorum' } }));
  await go(page, `#/${path`queues/${'/'}/${name}/messages`}`);
  await page.getByTestId('notice').getByText('Could not load messages: no quorum').waitFor();
  assert.ok(await page.getByTestId('queue-parts').isVisible());
  await page.unroute('**/api/leveret/queues/**');
  await page.getByTestId('retry').click();
  await page.getByTestId('show-message').waitFor();
  await page.getByTestId('retry').waitFor({ state: 'detached' });
});

test('a request without a response ends at its time limit', async (t) => {
  // The fake clock stays in the tab, so the test takes a window of its own.
  const page = await visit(t, '#/exchanges', { refresh: 0, locale: 'en' });
  await pauseClock(page);
  await page.route('**/api/channels?*', () => {});
  const pending = page.waitForRequest('**/api/channels?*');
  await go(page, '#/channels');
  await pending;
  await page.getByTestId('refreshed').getByText('Loading…').waitFor();
  await page.clock.fastForward(45_000);
  await page.getByTestId('notice').getByText('The broker did not respond within 45 seconds.').waitFor();
});
