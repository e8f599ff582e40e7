// pages/keys.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, unique, until, user, visit } from './harness.mjs';

const skip = (await api('GET', 'leveret/keys')) ? false : 'this broker has no access keys';
const row = (page, id) => page.getByTestId('table-keys').getByRole('row').filter({ hasText: id });

test('a key is created, its secret is shown once, and it is deleted', { skip }, async (t) => {
  const note = unique('importer');
  const page = await visit(t, '#/keys');
  await page.locator('[data-testid=section-add-key] > summary').click();
  await page.getByTestId('field-note').fill(note);
  await page.getByTestId('submit-add-key').click();
  const secret = await page.getByTestId('key-secret').textContent();
  const id = await page.getByTestId('key-id').textContent();
  onCleanup(t, () => api('DELETE', path`leveret/keys/${id}`));
  assert.ok(secret.length >= 32);
  await page.getByTestId('key-kept').click();
  await page.getByTestId('dialog').waitFor({ state: 'detached' });
  await row(page, id).getByText(note).waitFor();
  assert.ok(!(await page.content()).includes(secret));
  await assertAccessible(page);
  await row(page, id).getByRole('checkbox').check();
  await page.getByTestId('action-keys').click();
  await page.getByTestId('dialog').getByText('are rejected').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', path`leveret/keys/${id}`)) === null);
  await row(page, id).waitFor({ state: 'detached' });
});

test('non-administrators create and see only their own keys', { skip }, async (t) => {
  const { id } = await api('POST', 'leveret/keys', { note: unique('of guest') });
  onCleanup(t, () => api('DELETE', path`leveret/keys/${id}`));
  const page = await visit(t, '#/keys', { as: await user(t, 'management') });
  await page.getByText('There are no access keys.').waitFor();
  await page.locator('[data-testid=section-add-key] > summary').click();
  assert.equal(await page.getByTestId('field-user').count(), 0);
  await page.getByTestId('submit-add-key').click();
  const own = await page.getByTestId('key-id').textContent();
  onCleanup(t, () => api('DELETE', path`leveret/keys/${own}`));
  await page.getByTestId('key-kept').click();
  await row(page, own).waitFor();
  assert.equal(await row(page, id).count(), 0);
});
