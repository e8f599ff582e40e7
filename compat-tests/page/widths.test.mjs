// pages/graph.js: the width of a line reflects its message rate.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, later, path, queue, unique, visit } from './stage.mjs';

test('a line with a higher message rate is wider', async (t) => {
  const [busy, quiet, exchange] = [await queue(t, 'busy'), await queue(t, 'quiet'), unique('exchange')];
  await api('PUT', path`exchanges/${'/'}/${exchange}`, { type: 'fanout' });
  later(t, () => api('DELETE', path`exchanges/${'/'}/${exchange}`));
  for (const name of [busy, quiet]) await api('POST', path`bindings/${'/'}/e/${exchange}/q/${name}`, {});
  const page = await visit(t, '#/queues');
  /** Mock a broker under load. */
  const told = (list, name, stats) =>
    page.route(`**/api/${list}?*`, async (route) => {
      const answer = await (await route.fetch()).json();
      const row = (answer.items ?? answer).find((one) => one.name === name);
      if (row) row.message_stats = stats;
      await route.fulfill({ json: answer });
    });
  await told('queues', busy, { publish_details: { rate: 990 } });
  await told('exchanges', exchange, { publish_in_details: { rate: 990 }, publish_out_details: { rate: 990 } });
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
