// pages/users.js and pages/nodes.js: password hashing, and resetting the statistics of all nodes.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, onCleanup, path, unique, visit } from './harness.mjs';

test('a password is hashed in the format of definitions files', async (t) => {
  const page = await visit(t, '#/users');
  await page.locator('[data-testid=section-hash] > summary').click();
  await page.getByTestId('section-hash').getByTestId('field-password').fill('söme password');
  await page.getByTestId('submit-hash').click();
  const password_hash = await page.getByTestId('hash').textContent();
  const name = unique('hashed');
  onCleanup(t, () => api('DELETE', path`users/${name}`));
  await api('PUT', path`users/${name}`, { password_hash, hashing_algorithm: 'rabbit_password_hashing_sha256', tags: 'management' });
  assert.equal((await api('GET', 'whoami', undefined, { name, password: 'söme password' })).name, name);
});

test('the statistics of all nodes are reset together', async (t) => {
  const page = await visit(t, '#/nodes');
  await page.getByTestId('reset-all').click();
  const pending = page.waitForResponse((response) => response.url().endsWith('/api/reset'));
  await page.getByTestId('confirm').click();
  assert.equal((await pending).status(), 204);
});
