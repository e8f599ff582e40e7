// pages/graph.js: the width of a line reflects its message rate.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, onCleanup, path, queue, unique, visit } from './harness.mjs';

test('a line with a higher message rate is wider', async (t) => {
  const [busy, quiet, exchange] = [await queue(t, 'busy'), await queue(t, 'quiet'), unique('exchange')];
  await api('PUT', path`exchanges/${'/'}/${exchange}`, { type: 'fanout' });
  onCleanup(t, () => api('DELETE', path`exchanges/${'/'}/${exchange}`));
  for (const name of [busy, quiet]) await api('POST', path`bindings/${'/'}/e/${exchange}/q/${name}`, {});
  const page = await visit(t, '#/queues');
  /** Mock a broker under load. */
  const mockStats = (list, name, stats) =>
    page.route(`**/api/${list}?*`, async (route) => {
      const body = await (await route.fetch()).json();
      const row = (body.items ?? body).find((one) => one.name === name);
      if (row) row.message_stats = stats;
      await route.fulfill({ json: body });
    });
  await mockStats('queues', busy, { publish_details: { rate: 990 } });
  await mockStats('exchanges', exchange, { publish_in_details: { rate: 990 }, publish_out_details: { rate: 990 } });
  await page.evaluate(() => (location.hash = '#/graph'));
  await page.getByTestId('search-graph').fill(exchange);
  const widths = () =>
    page.evaluate(() =>
      [...document.querySelectorAll('[data-testid=graph] g path:not(.tip)')].map((one) => parseFloat(getComputedStyle(one).strokeWidth)),
    );
  // Wait for both lines, of which one has a message rate.
  await page.waitForFunction(() =>
    ['g', 'g title'].every((what, at) => document.querySelectorAll(`[data-testid=graph] ${what}`).length === 2 - at),
  );
  const [narrow, wide] = (await widths()).sort((a, b) => a - b);
  assert.ok(wide > 3 * narrow, `${wide} and ${narrow}`);
});
