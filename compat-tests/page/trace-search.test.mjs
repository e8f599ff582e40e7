// pages/trace.js: messages are found by their routing key.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, isLeveret, path, publish, queue, navigate, until, visit } from './harness.mjs';

const hasTraces = (await isLeveret()) && (await api('GET', path`leveret/trace/${'/'}?since=0s&count=1`)) !== null;

test('the trace can be searched by routing key', { skip: !hasTraces && 'this broker has no traces' }, async (t) => {
  const [name, other] = [await queue(t, 'keyed', { arguments: { 'x-trace': true } }), await queue(t, 'other')];
  await publish(name, 'x');
  // Wait for the event, because the broker writes it asynchronously and the page reads it only once.
  await until(
    async () => (await api('GET', `${path`leveret/trace/${'/'}`}?routing_key=${name}`)).items.length > 0,
    'the event is recorded',
  );
  const page = await visit(t, '#/trace');
  const events = page.getByTestId('table-events').locator('tbody tr');
  await page.getByTestId('field-routing_key').fill(name);
  await navigate(page, () => page.getByTestId('submit-trace').click());
  await events.getByText('published').waitFor();
  assert.equal(await events.count(), 1);
  await page.getByTestId('field-routing_key').fill(other);
  await navigate(page, () => page.getByTestId('submit-trace').click());
  await page.getByText('No events in the last hour.').waitFor();
});
