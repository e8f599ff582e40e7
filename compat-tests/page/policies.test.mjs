// pages/policies.js
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { assertAccessible, api, onCleanup, path, queue, unique, until, user, visit } from './harness.mjs';

const at = (name, scope = 'policies') => path`${scope}/${'/'}/${name}`;

/** Creates a policy that is deleted when the test ends. */
async function policy(t, label, body, scope) {
  const name = unique(label);
  await api('PUT', at(name, scope), body);
  onCleanup(t, () => api('DELETE', at(name, scope)));
  return name;
}

/** Opens the form that adds a policy. */
async function openAddForm(page, scope = 'policies') {
  const part = page.getByTestId(`add-${scope}`);
  await part.locator('summary').first().click();
  await part.getByTestId('field-vhost').selectOption('/');
  return part;
}

test('the preview shows the objects that a policy matches and the policies that compete with it', async (t) => {
  const prefix = unique('some');
  for (const label of ['a', 'b', 'c']) {
    await api('PUT', path`queues/${'/'}/${`${prefix}.${label}`}`, { durable: true });
    onCleanup(t, () => api('DELETE', path`queues/${'/'}/${`${prefix}.${label}`}`));
  }
  await api('PUT', path`exchanges/${'/'}/${`${prefix}.x`}`, { type: 'direct', durable: true });
  onCleanup(t, () => api('DELETE', path`exchanges/${'/'}/${`${prefix}.x`}`));
  const definition = { 'max-length': 5 };
  const higher = await policy(t, 'higher', { pattern: `^${prefix}\\.a$`, 'apply-to': 'queues', priority: 9, definition });
  const equal = await policy(t, 'equal', { pattern: `^${prefix}\\.b$`, 'apply-to': 'queues', priority: 3, definition });
  const name = unique('policy');
  onCleanup(t, () => api('DELETE', at(name)));
  const page = await visit(t, '#/policies');
  const part = await openAddForm(page);
  const preview = part.getByTestId('preview');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-pattern').fill(`^${prefix}`);
  await part.getByTestId('field-priority').fill('3');
  await preview.getByText('3 queues and 1 exchange').waitFor();
  await preview.getByTestId('higher').getByText(higher).waitFor();
  await preview.getByTestId('equal').getByText(`${equal} has the same priority`).waitFor();
  await part.getByTestId('field-apply-to').selectOption('exchanges');
  await preview.getByText('1 exchange', { exact: true }).waitFor();
  await part.getByTestId('field-apply-to').selectOption('queues');
  // Only quorum queues support this key, so the policy does not match other queue types.
  await part.getByRole('button', { name: 'Delivery limit' }).click();
  await preview.getByText('No existing queue or exchange matches').waitFor();
  await part.getByLabel('Name 1').fill('max-length');
  await part.getByTestId('field-priority').fill('4');
  await preview.getByTestId('equal').waitFor({ state: 'detached' });
  await assertAccessible(page);
  await part.getByTestId('submit-add-policies').press('Enter');
  await until(() => api('GET', at(name)));
  assert.deepEqual(await api('GET', at(name)), {
    vhost: '/',
    name,
    pattern: `^${prefix}`,
    'apply-to': 'queues',
    definition: { 'max-length': 20 },
    priority: 4,
  });
});

test('a policy is shown with the objects it matches, and can be updated and deleted', async (t) => {
  const target = await queue(t, 'target');
  const name = await policy(t, 'one', { pattern: `^${target}$`, 'apply-to': 'queues', definition: { 'max-length': 5 } });
  const page = await visit(t, `#/${at(name)}`, { expected: ['404'] });
  await page.getByTestId('effects').getByRole('link', { name: target }).waitFor();
  await page.locator('[data-testid=section-policy-update] > summary').click();
  await page.getByLabel('Value 1').fill('6');
  await page.getByTestId('submit-edit-policies').press('Enter');
  await until(async () => (await api('GET', at(name))).definition['max-length'] === 6);
  await page.locator('[data-testid=section-policy-delete] > summary').click();
  await page.getByTestId('delete').click();
  await page.getByTestId('dialog').getByText('1 queue').waitFor();
  await page.getByTestId('confirm').click();
  await page.getByRole('heading', { name: 'Policies', exact: true }).waitFor();
  assert.equal(await api('GET', at(name)), null);
  await page.goto(page.url().split('#')[0] + `#/${at(name)}`);
  await page.getByRole('heading', { name: 'Not found' }).waitFor();
});

test('operator policies are set by administrators', async (t) => {
  const name = unique('operator');
  onCleanup(t, () => api('DELETE', at(name, 'operator-policies')));
  const page = await visit(t, '#/policies', { expected: ['400'] });
  const part = await openAddForm(page, 'operator-policies');
  await part.getByTestId('field-name').fill(name);
  await part.getByTestId('field-pattern').fill('^no-such-queue$');
  // The preview moves the button when it appears.
  await part.getByTestId('preview').getByText('No existing queue').waitFor();
  await part.getByTestId('submit-add-operator-policies').click();
  await part.getByText('Add at least one key').waitFor();
  await part.getByLabel('Name 1').fill('dead-letter-exchange');
  await part.getByLabel('Value 1').fill('x');
  await part.getByTestId('submit-add-operator-policies').click();
  await part.getByTestId('form-error').getByText('not recognised').waitFor();
  await part.getByLabel('Name 1').fill('max-length');
  await part.getByLabel('Value 1').fill('7');
  await part.getByLabel('Type 1').selectOption('number');
  await part.getByTestId('submit-add-operator-policies').click();
  await page.getByRole('link', { name }).first().waitFor();
  assert.deepEqual((await api('GET', at(name, 'operator-policies'))).definition, { 'max-length': 7 });
  await page.getByLabel(`Select ${name}`).check();
  await page.getByTestId('action-operator-policies').click();
  await page.getByTestId('confirm').click();
  await until(async () => (await api('GET', at(name, 'operator-policies'))) === null);
});

test('all users can see policies, and tags determine which they can change', async (t) => {
  const name = await policy(t, 'seen', { pattern: '^no-such-queue$', definition: { 'max-length': 5 } });
  const count = async (page, scope) => {
    await page.getByRole('link', { name }).waitFor();
    return page.getByTestId(`add-${scope}`).count();
  };
  const reader = await visit(t, '#/policies', { as: await user(t, 'management') });
  assert.deepEqual([await count(reader, 'policies'), await count(reader, 'operator-policies')], [0, 0]);
  await reader.getByRole('link', { name }).click();
  await reader.getByTestId('effects').waitFor();
  assert.equal(await reader.getByTestId('section-policy-delete').count(), 0);
  const maker = await visit(t, '#/policies', { as: await user(t, 'policymaker') });
  assert.deepEqual([await count(maker, 'policies'), await count(maker, 'operator-policies')], [1, 0]);
});

test('the broker’s warnings about a saved or deleted policy are shown as text', async (t) => {
  const name = await policy(t, 'warned', { pattern: `^${unique('none')}$`, definition: { 'max-length': 5 } });
  const page = await visit(t, `#/${at(name)}`, { expected: ['404'] });
  // Mock a broker with two warnings for each change.
  const warnings = (method) => [`${method}: set 2 has not applied it, yet`, `${method}: <b>é</b>`];
  await page.route(`**/api/${at(name)}`, async (route) => {
    const method = route.request().method();
    if (method === 'GET') return route.continue();
    const headers = { 'x-leveret-warning': warnings(method).map(encodeURIComponent).join(', ') };
    return route.fulfill({ response: await route.fetch(), headers });
  });
  const dismiss = async (method) => {
    for (const text of warnings(method)) await page.getByTestId('toast-warn').filter({ hasText: text }).getByLabel('Close').click();
  };
  await page.locator('details').evaluateAll((all) => all.forEach((one) => (one.open = true)));
  await page.locator('[data-testid^=submit-]').click();
  await dismiss('PUT');
  await page.getByTestId('delete').click();
  await page.getByTestId('confirm').click();
  await dismiss('DELETE');
});
