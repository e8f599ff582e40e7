// pages/configuration.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, user, visit } from './harness.mjs';

const keys = await api('GET', 'leveret/configuration');
const skip = keys ? false : 'this broker does not report its configuration';

test('configured keys are shown with their source, and defaults are shown on request', { skip }, async (t) => {
  const configured = keys.filter((key) => key.source !== 'default');
  const unset = keys.find((key) => key.source === 'default' && key.key === 'heartbeat') ?? keys.find((key) => key.source === 'default');
  const page = await visit(t, '#/configuration');
  const list = page.getByTestId('table-configuration');
  const name = (key) => list.getByText(key.key, { exact: true });
  if (configured.length > 0) {
    await name(configured[0]).waitFor();
    if (configured[0].place) await list.getByText(configured[0].place).first().waitFor();
    assert.equal(await name(unset).count(), 0);
  }
  await page.getByTestId('all-keys').check();
  await page.getByTestId('search-configuration').fill(unset.key);
  await name(unset).waitFor();
  await assertAccessible(page);
});

test('the Configuration page requires the administrator tag', { skip }, async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'monitoring') });
  await page.getByRole('link', { name: 'Log', exact: true }).waitFor();
  assert.equal(await page.getByRole('link', { name: 'Configuration' }).count(), 0);
});
