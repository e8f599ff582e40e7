// pages/features.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, visit } from './harness.mjs';

test('all feature flags from the API are listed', async (t) => {
  const flags = await api('GET', 'feature-flags');
  const page = await visit(t, '#/feature-flags');
  await page.getByText(`${flags.length} feature flags`).waitFor();
  await assertAccessible(page);
});

test('disabled stable flags are enabled together, and experimental flags only individually', async (t) => {
  const page = await visit(t, '#/');
  const flag = (name, state, stability) => ({ name, state, stability, desc: '', doc_url: '', provided_by: 'rabbit' });
  const flags = [flag('old', 'enabled', 'required'), flag('next', 'disabled', 'stable'), flag('maybe', 'disabled', 'experimental')];
  const enabled = [];
  await page.route('**/api/feature-flags', (route) => route.fulfill({ json: flags }));
  await page.route('**/api/feature-flags/*/enable', (route) => {
    const name = route.request().url().split('/').at(-2);
    enabled.push(name);
    flags.find((one) => one.name === name).state = 'enabled';
    return route.fulfill({ status: 204 });
  });
  await page.locator('nav a[href="#/feature-flags"]').click();
  await page.getByTestId('waiting').getByText('1 stable feature flag').waitFor();
  await page.getByRole('button', { name: 'Enable all stable feature flags' }).click();
  await page.getByTestId('dialog').getByText('cannot be undone').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByTestId('waiting').waitFor({ state: 'detached' });
  assert.deepEqual(enabled, ['next']);
  await page.getByTestId('enable').click();
  await page.getByTestId('dialog').getByText('Do not enable experimental features').waitFor();
});

test('deprecated features are listed, or the page reports that there are none', async (t) => {
  const features = await api('GET', 'deprecated-features');
  const page = await visit(t, '#/deprecated-features', { expected: features ? [] : ['404'] });
  await page.getByText(features ? `${features.length} deprecated features` : 'names no deprecated features').waitFor();
  await assertAccessible(page);
});
