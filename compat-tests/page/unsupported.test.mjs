// pages/unsupported.js: bookmarks of RabbitMQ's plugin pages.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, isLeveret, user, visit } from './harness.mjs';

test('the route of an unsupported plugin page links to an alternative', async (t) => {
  const leveret = await isLeveret();
  const page = await visit(t, '#/traces');
  /** @type {[string, string, string][]} route, title, link to the alternative */
  const all = [
    ['#/traces/rabbit@a', 'Trace files', leveret ? '#/trace' : '#/vhosts'],
    ['#/top/ets', 'Processes and tables', '#/top'],
  ];
  for (const [address, title, instead] of all) {
    await page.evaluate((to) => (location.hash = to), address);
    await page.getByRole('heading', { name: title }).waitFor();
    await page.locator(`main a[href="${instead}"]`).waitFor();
  }
  await assertAccessible(page);
});

test('alternatives that the user cannot access are not linked', async (t) => {
  const page = await visit(t, '#/top/ets', { as: await user(t, 'management') });
  await page.getByRole('heading', { name: 'Processes and tables' }).waitFor();
  assert.equal(await page.locator('main a').count(), 0);
});
