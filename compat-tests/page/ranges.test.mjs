// lib/chart.js: long ranges.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, path, queue, visit } from './harness.mjs';

const WEEK = 604_800;

/** Selects a range, and waits until the chart spans it. */
async function selectRange(page, id, seconds) {
  const pending = page.waitForResponse((response) => response.url().includes(`lengths_age=${seconds}`));
  await page.getByTestId('chart-range').selectOption(String(seconds));
  assert.equal((await pending).status(), 200);
  const slider = `[data-testid=chart-${id}] [role=slider]`;
  await page.waitForFunction(
    ([where, ms]) => {
      const one = document.querySelector(where);
      return Math.abs(one.getAttribute('aria-valuemax') - one.getAttribute('aria-valuemin') - ms) < 1000;
    },
    [slider, seconds * 1000],
  );
}

test('charts cover the longest sample retention, and then show dates', async (t) => {
  const retention = (await api('GET', 'overview')).sample_retention_policies;
  const longest = retention.global.includes(WEEK) ? WEEK : 86_400;
  const page = await visit(t);
  await selectRange(page, 'lengths', longest);
  const [times, day] = await page.getByTestId('chart-lengths').evaluate((chart) => {
    const { ariaValueMin, ariaValueMax } = chart.querySelector('[role=slider]');
    const middle = new Date((Number(ariaValueMin) + Number(ariaValueMax)) / 2);
    return [[...chart.querySelectorAll('.times span')].map((one) => one.textContent), middle.getDate()];
  });
  assert.match(times[1], new RegExp(`\\b${day}\\b`));
  // The selected range survives a reload.
  await page.reload();
  await page.waitForFunction((seconds) => document.querySelector('[data-testid=chart-range]')?.value === String(seconds), longest);
  const name = await queue(t, 'charted', { messages: 1 });
  await page.evaluate((to) => (location.hash = to), `#/${path`queues/${'/'}/${name}`}`);
  await page.getByRole('heading', { name }).waitFor();
  await selectRange(page, 'lengths', Math.max(...retention.basic));
});
