// pages/users.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, waitForToast, unique, until, user, visit } from './harness.mjs';

const address = (name) => `#/${path`users/${name}`}`;
const permission = (name) => api('GET', path`permissions/${'/'}/${name}`);

/** Expands a collapsed section. */
const expand = async (page, id) => {
  await page.locator(`[data-testid=section-${id}] > summary`).click();
  return page.getByTestId(`section-${id}`);
};

test('a user is added with tags and a password, and the list warns that it has no permissions', async (t) => {
  const name = unique('added <b>');
  onCleanup(t, () => api('DELETE', path`users/${name}`));
  // The check whether the name is taken returns 404.
  const page = await visit(t, '#/users', { expected: ['404'] });
  const part = await expand(page, 'add-user');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-password').fill('one');
  await part.getByTestId('field-again').fill('two');
  await part.getByRole('button', { name: 'monitoring' }).click();
  await part.getByRole('button', { name: 'management' }).click();
  await part.getByRole('button', { name: 'monitoring' }).click();
  await part.getByTestId('submit-add-user').click();
  await part.getByText('The passwords do not match.').waitFor();
  await part.getByTestId('field-again').fill('one');
  await part.getByTestId('submit-add-user').click();
  await waitForToast(page, name);
  assert.deepEqual((await api('GET', 'whoami', undefined, { name, password: 'one' })).tags, ['management']);
  await page.getByTestId('search-users').fill(name);
  await page.locator('[data-testid=table-users] tbody tr').filter({ hasText: name }).getByText('No access').waitFor();
  await assertAccessible(page);
  // Adding an existing name by mistake must not change that user's password.
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-password').fill('three');
  await part.getByTestId('field-again').fill('three');
  await part.getByTestId('submit-add-user').click();
  await part.getByTestId('form-error').getByText('already').waitFor();
  assert.ok(await api('GET', 'whoami', undefined, { name, password: 'one' }));
});

test('permissions are set, edited and cleared', async (t) => {
  const { name } = await user(t, '');
  const page = await visit(t, address(name), { expected: ['400'] });
  const part = page.getByTestId('section-user-permissions');
  await part.getByTestId('edit-permissions').click();
  const dialog = page.getByTestId('dialog');
  await dialog.getByTestId('field-configure').fill('');
  await dialog.getByTestId('field-read').fill('^mine');
  await dialog.getByTestId('submit-edit-permissions').click();
  await part.getByText('^mine').waitFor();
  assert.deepEqual(await permission(name), { user: name, vhost: '/', configure: '', write: '.*', read: '^mine' });
  await part.getByTestId('clear-permissions').click();
  await page.getByTestId('confirm').click();
  await part.getByText('has no access to any virtual host').waitFor();
  assert.equal(await permission(name), null);
  await part.getByTestId('field-vhost').selectOption('/');
  await part.getByTestId('field-write').fill('(');
  await part.getByTestId('submit-set-permissions').click();
  await part.getByTestId('form-error').waitFor();
  await part.getByTestId('field-write').fill('.*');
  await part.getByTestId('submit-set-permissions').click();
  await until(() => permission(name));
});

test('topic permissions and limits are set', async (t) => {
  const { name } = await user(t, '');
  const page = await visit(t, address(name));
  const topics = await expand(page, 'user-topic-permissions');
  await topics.locator('[data-testid=add-topic-permissions] > summary').click();
  await topics.getByTestId('field-vhost').selectOption('/');
  await topics.getByTestId('field-exchange').fill('amq.topic');
  await topics.getByTestId('field-write').fill('^a\\.');
  await topics.getByTestId('submit-set-topic-permissions').click();
  await topics.locator('td').getByText('^a\\.').waitFor();
  await topics.getByTestId('clear-topic-permissions').click();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', path`users/${name}/topic-permissions`)).length === 0);
  const limits = await expand(page, 'user-limits');
  await limits.getByTestId('field-max-channels').fill('7');
  await limits.getByTestId('submit-user-limits').click();
  await page.getByText('Max channels 7').waitFor();
  await limits.getByTestId('field-max-channels').fill('');
  await limits.getByTestId('submit-user-limits').click();
  await page.getByText('Max channels 7').waitFor({ state: 'detached' });
  assert.deepEqual(await api('GET', path`user-limits/${name}`), []);
});

test('tags and password can be changed independently', async (t) => {
  const { name, password } = await user(t, 'monitoring');
  const page = await visit(t, address(name));
  const part = await expand(page, 'user-update');
  await part.getByTestId('field-tags').fill('policymaker');
  await part.getByTestId('submit-update-user').click();
  await page.locator('.title').getByText('policymaker').waitFor();
  assert.deepEqual((await api('GET', 'whoami', undefined, { name, password })).tags, ['policymaker']);
  const before = await api('GET', path`users/${name}`);
  await part.getByTestId('field-login').selectOption('password');
  await part.getByTestId('field-password').fill('another');
  await part.getByTestId('field-again').fill('another');
  await part.getByTestId('submit-update-user').click();
  // Poll the hash instead of logging in, because repeated failures would throttle every login from this address.
  await until(async () => (await api('GET', path`users/${name}`)).password_hash !== before.password_hash, 'the password has changed');
  assert.deepEqual((await api('GET', 'whoami', undefined, { name, password: 'another' })).tags, ['policymaker']);
});

test('a user who changes their own password stays logged in', async (t) => {
  const self = await user(t, 'administrator');
  // A read during the password change fails with 401 and is retried.
  const page = await visit(t, address(self.name), { as: self, expected: ['401'] });
  const part = await expand(page, 'user-update');
  await part.getByTestId('field-login').selectOption('password');
  await part.getByTestId('field-password').fill('another');
  await part.getByTestId('field-again').fill('another');
  await part.getByTestId('submit-update-user').click();
  await waitForToast(page, self.name);
  await page.getByRole('link', { name: 'Users' }).first().click();
  await page.getByRole('heading', { name: 'Users' }).waitFor();
});

test('a user is deleted after a confirmation that counts its connections', async (t) => {
  const { name } = await user(t, '');
  const page = await visit(t, address(name), { expected: ['404'] });
  await expand(page, 'user-delete');
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('no connections').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Users' }).waitFor();
  assert.equal(await api('GET', path`users/${name}`), null);
});

test('the Users page requires the administrator tag, and other users see the reason', async (t) => {
  const page = await visit(t, '#/users', { as: await user(t, 'monitoring'), expected: ['401'] });
  await page.getByTestId('notice').getByText('Not administrator user').waitFor();
  assert.equal(await page.locator('nav a[href="#/users"]').count(), 0);
});
