// pages/busiest.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, queue, user, visit } from './harness.mjs';

test('the largest queues are listed at the route of RabbitMQ’s top plugin', async (t) => {
  const name = await queue(t, 'large', { messages: 3 });
  const page = await visit(t, '#/top', { refresh: 1 });
  await page.getByRole('heading', { name: 'Busiest' }).waitFor();
  const largest = page.getByTestId('section-busiest-largest');
  await largest.locator('tbody tr').first().waitFor();
  await page.route('**/api/queues?*message_bytes*', (route) =>
    route.fulfill({ json: { items: [{ name, vhost: '/', message_bytes: 3 << 20, messages: 3 }], total_count: 1 } }),
  );
  await largest.getByRole('link', { name }).waitFor();
  await largest.getByText('3 MiB').waitFor();
  await assertAccessible(page);
});

test('the Busiest page requires the monitoring tag', async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'management') });
  await page.getByTestId('chart-rates').waitFor();
  assert.equal(await page.locator('nav a[href="#/top"]').count(), 0);
});
