// pages/limits.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, unique, until, user, visit } from './harness.mjs';

const summary = (page, kind) => page.locator(`[data-testid=add-${kind}-limit]`);

test('limits of virtual hosts and users are set, edited and cleared', async (t) => {
  const vhost = unique('limited');
  await api('PUT', path`vhosts/${vhost}`, {});
  onCleanup(t, () => api('DELETE', path`vhosts/${vhost}`));
  const { name } = await user(t, '');
  const page = await visit(t, '#/limits');
  /** Opens the form, which starts collapsed if limits already exist. */
  const form = async (kind) => {
    const part = summary(page, kind);
    if ((await part.getAttribute('open')) === null) await part.locator('summary').click();
    return part;
  };
  const vhosts = await form('vhost');
  await vhosts.getByTestId('field-name').selectOption(vhost);
  await vhosts.getByTestId('field-value').fill('many');
  await vhosts.getByTestId('submit-set-vhost-limit').click();
  await vhosts.getByText('Value must be a whole number.').waitFor();
  await vhosts.getByTestId('field-value').fill('12');
  await vhosts.getByTestId('submit-set-vhost-limit').click();
  const users = await form('user');
  await users.getByTestId('field-name').fill(name);
  await users.getByTestId('field-limit').selectOption('max-channels');
  await users.getByTestId('field-value').fill('34');
  await users.getByTestId('submit-set-user-limit').click();
  const row = page.locator('tr').filter({ hasText: name });
  await row.getByText('34', { exact: true }).waitFor();
  await assertAccessible(page);
  await row.getByRole('button', { name: 'Edit' }).click();
  await page.getByTestId('dialog').getByTestId('field-max-connections').fill('0');
  await page.getByTestId('dialog').getByTestId('submit-user-limits').click();
  await until(async () => (await api('GET', path`user-limits/${name}`))[0]?.value['max-connections'] === 0);
  await page.locator('tr').filter({ hasText: vhost }).getByTestId('clear-vhost').click();
  await page.getByTestId('dialog').getByText('Max connections 12').waitFor();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', path`vhost-limits/${vhost}`)).length === 0);
});

test('non-administrators can see virtual host limits but cannot change them', async (t) => {
  const page = await visit(t, '#/limits', { as: await user(t, 'management') });
  await page.getByTestId('section-limits-vhost').waitFor();
  assert.equal(await page.getByTestId('section-limits-user').count(), 0);
  assert.equal(await summary(page, 'vhost').count(), 0);
});
