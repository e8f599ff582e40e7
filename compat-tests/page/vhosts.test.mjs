// pages/vhosts.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, unique, until, user, visit } from './harness.mjs';

const at = (name) => path`vhosts/${name}`;

/** Creates a virtual host that is deleted when the test ends. */
async function vhost(t, label = 'vhost') {
  const name = unique(label);
  await api('PUT', at(name), {});
  onCleanup(t, () => api('DELETE', at(name)));
  return name;
}

/** Expands a collapsed section. */
const expand = async (page, id) => {
  await page.locator(`[data-testid=section-${id}] > summary`).click();
  return page.getByTestId(`section-${id}`);
};

test('a new virtual host appears in the list and in the selector', async (t) => {
  const name = unique('added/é');
  onCleanup(t, () => api('DELETE', at(name)));
  const page = await visit(t, '#/vhosts');
  await assertAccessible(page);
  const part = await expand(page, 'add-vhost');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-description').fill('for a test');
  await part.getByTestId('field-tags').fill('a, b');
  await part.getByTestId('submit-add-vhost').click();
  await page.getByRole('heading', { name }).waitFor();
  await page.getByText('for a test').first().waitFor();
  assert.deepEqual((await api('GET', at(name))).tags, ['a', 'b']);
  await page.getByTestId('vhost').selectOption(name);
  await page.locator('nav a[href="#/vhosts"]').click();
  await page.getByTestId('search-vhosts').fill(name);
  await page.locator('[data-testid=table-vhosts] tbody').getByRole('link', { name }).waitFor();
});

test('the permissions, limits, settings and tracing of a virtual host can be changed', async (t) => {
  const name = await vhost(t);
  const { name: who } = await user(t, '');
  const page = await visit(t, `#/${at(name)}`);
  const permissions = page.getByTestId('section-vhost-permissions');
  await permissions.locator('[data-testid=add-permissions] > summary').click();
  await permissions.getByTestId('field-user').fill(who);
  await permissions.getByTestId('submit-set-permissions').click();
  await permissions.getByRole('link', { name: who }).waitFor();
  const limits = await expand(page, 'vhost-limits');
  await limits.getByTestId('field-max-queues').fill('3');
  await limits.getByTestId('submit-vhost-limits').click();
  await page.getByText('Max queues 3').waitFor();
  const update = await expand(page, 'vhost-update');
  await update.getByTestId('field-description').fill('described');
  await update.getByTestId('submit-update-vhost').click();
  await page.locator('dd').getByText('described').waitFor();
  await page.getByTestId('tracing').click();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', at(name))).tracing);
  await page.getByTestId('tracing').getByText('Stop').click();
  await until(async () => !(await api('GET', at(name))).tracing);
  const now = await api('GET', at(name));
  assert.equal(now.description, 'described');
  assert.deepEqual(await api('GET', path`vhost-limits/${name}`), [{ vhost: name, value: { 'max-queues': 3 } }]);
});

test('deleting a virtual host counts its queues and messages, and requires typing its name', async (t) => {
  const name = await vhost(t, 'gone');
  await api('PUT', path`queues/${name}/a`, { durable: true });
  const page = await visit(t, `#/${at(name)}`, { expected: ['404'] });
  if ((await api('GET', at(name))).protected_from_deletion !== undefined) {
    await page.getByTestId('protect').click();
    await page.getByTestId('protect').getByText('Remove protection').waitFor();
    await expand(page, 'vhost-delete');
    assert.ok(await page.getByTestId('delete').isDisabled());
    await page.getByTestId('protect').click();
    await page.getByTestId('protect').getByText('Protect').waitFor();
  } else {
    await expand(page, 'vhost-delete');
  }
  await page.getByTestId('delete').click();
  const dialog = page.getByTestId('dialog');
  await dialog.getByText('1 queue with 0 messages').waitFor();
  assert.ok(await page.getByTestId('confirm').isDisabled());
  await dialog.getByRole('textbox').fill(name);
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Virtual Hosts' }).waitFor();
  assert.equal(await api('GET', at(name)), null);
});
