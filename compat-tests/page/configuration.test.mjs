// pages/configuration.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { accessible, api, user, visit } from './stage.mjs';

const keys = await api('GET', 'leveret/configuration');
const skip = keys ? false : 'this broker does not tell its configuration';

test('configured keys are shown with their source, and defaults are shown on request', { skip }, async (t) => {
  const said = keys.filter((key) => key.source !== 'default');
  const silent = keys.find((key) => key.source === 'default' && key.key === 'heartbeat') ?? keys.find((key) => key.source === 'default');
  const page = await visit(t, '#/configuration');
  const list = page.getByTestId('table-configuration');
  const name = (key) => list.getByText(key.key, { exact: true });
  if (said.length > 0) {
    await name(said[0]).waitFor();
    if (said[0].place) await list.getByText(said[0].place).first().waitFor();
    assert.equal(await name(silent).count(), 0);
  }
  await page.getByTestId('all-keys').check();
  await page.getByTestId('search-configuration').fill(silent.key);
  await name(silent).waitFor();
  await accessible(page);
});

test('the Configuration page requires the administrator tag', { skip }, async (t) => {
  const page = await visit(t, '#/', { as: await user(t, 'monitoring') });
  await page.getByRole('link', { name: 'Log', exact: true }).waitFor();
  assert.equal(await page.getByRole('link', { name: 'Configuration' }).count(), 0);
});
