// lib/chart.js: behaviour that all charts share.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, navigate, onCleanup, path, pauseClock, queue, unique, until, visit } from './harness.mjs';

const waitForLine = (page, id) =>
  page.waitForFunction((at) => document.querySelector(`[data-testid=chart-${at}] path.line`)?.getAttribute('d')?.includes('L'), id);

test('dragging over one chart zooms all charts', async (t) => {
  // Disable refresh, because new samples would move the span under the pointer.
  const page = await visit(t, '#/queues', { refresh: 0, locale: 'en' });
  // A late response would also move the chart. While the clock is paused, the overview waits for all its responses.
  await pauseClock(page);
  // A broker that has just started or stalled has too few samples for a line, so the overview may have to be opened again.
  await until(async () => {
    for (const address of ['#/exchanges', '#/']) await navigate(page, () => page.evaluate((hash) => (location.hash = hash), address));
    return (await page.locator('[data-testid=chart-lengths] path.line[d*=L]').count()) > 0;
  }, 'the chart has a line');
  const canvas = page.locator('[data-testid=chart-lengths] [role=slider]');
  const span = async (id) => {
    const slider = page.locator(`[data-testid=chart-${id}] [role=slider]`);
    // Both ends are read at once, because new samples move them.
    return slider.evaluate((chart) => Number(chart.getAttribute('aria-valuemax')) - Number(chart.getAttribute('aria-valuemin')));
  };
  const box = await canvas.boundingBox();
  await page.mouse.move(box.x + box.width * 0.25, box.y + 40);
  await page.mouse.down();
  await page.mouse.move(box.x + box.width * 0.75, box.y + 40);
  await page.mouse.up();
  const range = page.getByTestId('chart-range');
  await page.waitForFunction(() => document.querySelector('[data-testid=chart-range]').value === 'zoom');
  for (const id of ['lengths', 'rates']) assert.ok(Math.abs((await span(id)) - 30_000) < 2000);
  await range.selectOption('60');
  await page.waitForFunction(() => document.querySelectorAll('[data-testid=chart-range] option[value=zoom]').length === 0);
  assert.equal(await span('rates'), 60_000);
  // Zoom with the keyboard.
  await canvas.focus();
  await page.keyboard.press('+');
  assert.equal(await span('rates'), 30_000);
  await page.keyboard.press('Escape');
  assert.equal(await span('rates'), 60_000);
});

test('a chart can be pinned to the overview and unpinned', async (t) => {
  const name = await queue(t, 'pinned', { messages: 2 });
  const page = await visit(t, `#/${path`queues/${'/'}/${name}`}`);
  await page.getByTestId('pin-lengths').click();
  await page.getByTestId('pin-lengths').getByText('Unwatch').waitFor();
  await page.evaluate(() => (location.hash = '#/'));
  const pinned = page.getByTestId('section-pinned');
  await pinned.getByRole('link', { name }).waitFor();
  await page.waitForFunction(() => document.querySelector('[data-testid=section-pinned] [data-series=Ready]')?.textContent === '2');
  await assertAccessible(page);
  await page.reload();
  await pinned.getByTestId('unpin').click();
  await pinned.waitFor({ state: 'detached' });
});

test('events appear as lines in charts and are described under the cursor', async (t) => {
  const policies = Boolean(await api('GET', 'leveret/events?count=1').catch(() => null));
  const name = unique('policy');
  if (policies) {
    await api('PUT', path`policies/${'/'}/${name}`, { pattern: '^none$', definition: { 'max-length': 5 } });
    onCleanup(t, () => api('DELETE', path`policies/${'/'}/${name}`));
  }
  const page = await visit(t, '#/', { refresh: 1 });
  if (!policies) {
    // Mock a node that has just started.
    await page.route('**/api/nodes?columns=name%2Cuptime', (route) => route.fulfill({ json: [{ name, uptime: 20_000 }] }));
    await page.reload();
  }
  // The event may already be outside the one-minute range.
  await page.getByTestId('chart-range').selectOption('600');
  await page
    .locator(`[data-testid=chart-rates] .mark.${policies ? 'policy' : 'node'}`)
    .first()
    .waitFor({ state: 'attached' });
  await waitForLine(page, 'lengths');
  const slider = page.locator('[data-testid=chart-lengths] [role=slider]');
  await slider.focus();
  // New samples keep arriving, so sweep the cursor repeatedly until it reaches the event.
  let before;
  await until(async () => {
    const valueText = await slider.getAttribute('aria-valuetext');
    await page.keyboard.press(valueText === before ? 'End' : 'ArrowLeft');
    before = valueText;
    return valueText.includes(name);
  }, 'the cursor describes the event');
});

test('a counter has the same colour on the overview and on a queue’s page', async (t) => {
  const at = path`queues/${'/'}/${await queue(t, 'colours')}`;
  const page = await visit(t, '#/exchanges');
  const colours = [];
  for (const [where, address] of [
    ['overview', '#/'],
    [at, `#/${at}`],
  ]) {
    const json = { ...(await api('GET', where)), message_stats: { ack: 1, ack_details: { rate: 1 } } };
    await page.route(
      (url) => url.pathname.endsWith(`/api/${where}`),
      (route) => route.fulfill({ json }),
    );
    await navigate(page, () => page.evaluate((hash) => (location.hash = hash), address));
    colours.push(await page.getByRole('button', { name: 'Consumer ack' }).locator('i').getAttribute('class'));
  }
  assert.equal(colours[0], colours[1]);
});
