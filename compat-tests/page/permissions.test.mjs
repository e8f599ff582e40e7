// pages/permissions.js
import { test } from 'node:test';
import { assertAccessible, api, path, user, visit } from './harness.mjs';

test('the access check shows whether an operation is allowed, and by which pattern', async (t) => {
  const { name } = await user(t, '');
  await api('PUT', path`permissions/${'/'}/${name}`, { configure: '', write: '^(?:mine|amq\\.topic$)', read: '(?i)^MINE' });
  await api('PUT', path`topic-permissions/${'/'}/${name}`, { exchange: 'amq.topic', write: '^{username}\\.', read: '.*' });
  const page = await visit(t, `#/permissions?user=${encodeURIComponent(name)}`);
  const verdict = page.getByTestId('verdict');
  const expectVerdict = async (word, pattern) => {
    await verdict.getByText(word, { exact: true }).waitFor();
    if (pattern) await verdict.getByText(pattern, { exact: true }).first().waitFor();
  };
  await page.getByTestId('field-Queue or exchange').fill('mine.a');
  await expectVerdict('Partly allowed', '(?i)^MINE');
  await page.getByTestId('field-what').selectOption('consume');
  await page.getByTestId('field-Queue').fill('mine.a');
  await expectVerdict('Allowed', '(?i)^MINE');
  await page.getByTestId('field-Queue').fill('yours');
  await expectVerdict('Denied');
  await page.getByTestId('field-what').selectOption('queue');
  await expectVerdict('Denied', '(none)');
  // Topic permissions have their own pattern, in which {username} matches the name literally.
  await page.getByTestId('field-what').selectOption('publish');
  await page.getByTestId('field-Exchange').fill('amq.topic');
  await page.getByTestId('field-key').fill(`${name}.a`);
  await expectVerdict('Allowed', '^{username}\\.');
  await page.getByTestId('field-key').fill(`${name.replace('.', '-')}.a`);
  await expectVerdict('Denied');
  await assertAccessible(page);
  await page.getByTestId('field-user').fill(`${name}x`);
  await verdict.getByText('does not exist').waitFor();
  await page.getByTestId('search-permissions').fill(name);
  await page.locator('[data-testid=table-permissions] tbody').getByRole('link', { name }).waitFor();
});

test('a user without a permission cannot connect', async (t) => {
  const { name } = await user(t, '');
  await api('DELETE', path`permissions/${'/'}/${name}`);
  const page = await visit(t, `#/permissions?user=${encodeURIComponent(name)}`);
  await page.getByTestId('field-Queue or exchange').fill('any');
  await page.getByTestId('verdict').getByText('cannot connect').waitFor();
});
