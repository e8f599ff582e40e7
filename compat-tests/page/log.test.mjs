// pages/log.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, unique, user, visit } from './harness.mjs';

const skip = (await api('GET', 'leveret/log?count=1')) ? false : 'this broker does not show its log';

/** Causes a log line that contains this name. */
async function causeLogLine(t, name) {
  await api('PUT', path`vhosts/${name}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${name}`));
}

test('new lines appear automatically and can be filtered by text', { skip }, async (t) => {
  const [one, other, third] = [unique('one'), unique('other'), unique('third')];
  await causeLogLine(t, one);
  const page = await visit(t, '#/log');
  const lines = page.getByRole('log');
  await lines.getByText(one).first().waitFor();
  await causeLogLine(t, other);
  await lines.getByText(other).first().waitFor();
  await assertAccessible(page);
  await page.getByTestId('log-text').fill(third);
  await page.getByTestId('log-text').press('Enter');
  await page.getByText('No lines match the filter.').waitFor();
  await causeLogLine(t, third);
  await lines.getByText(third).first().waitFor();
  assert.equal(await lines.getByText(other).count(), 0);
});

test('lines can be filtered by level, and lines buffered during a pause appear on resume', { skip }, async (t) => {
  const [one, other, stranger] = [unique('one'), unique('other'), unique('stranger')];
  const page = await visit(t, '#/log');
  await page.getByTestId('log-hold').click();
  await causeLogLine(t, one);
  const file = page.waitForResponse((response) => response.url().includes('/api/leveret/log?after='));
  await (await file).finished();
  assert.equal(await page.getByRole('log').getByText(one).count(), 0);
  await page.getByTestId('log-hold').click();
  await page.getByRole('log').getByText(one).first().waitFor();
  await page.getByTestId('log-level').selectOption('warning');
  await page.getByRole('log').getByText(one).first().waitFor({ state: 'detached' });
  await causeLogLine(t, other);
  // A failed login is logged as a warning.
  await api('GET', 'whoami', undefined, { name: stranger, password: '' }).catch(() => {});
  await page.getByRole('log').getByText(stranger).first().waitFor();
  assert.equal(await page.getByRole('log').getByText(other).count(), 0);
});

test('a monitoring user can read the log but cannot set the log level', { skip }, async (t) => {
  const page = await visit(t, '#/log', { as: await user(t, 'monitoring') });
  await page.getByTestId('log-hold').waitFor();
  assert.equal(await page.getByTestId('log-write').count(), 0);
});
