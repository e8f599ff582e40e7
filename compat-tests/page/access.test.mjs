// lib/access.js: actions that the user's permissions do not allow are not offered.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { api, isLeveret, path, queue, user, visit } from './harness.mjs';

const reported = (await isLeveret()) && (await api('GET', 'leveret/permissions')) !== null;

for (const tag of ['administrator', 'management']) {
  const skip = tag === 'administrator' || reported ? false : 'this broker reports permissions only to administrators';
  test(`a user with the tag ${tag} is offered only what the permissions allow`, { skip }, async (t) => {
    const [own, other] = [await queue(t, 'own'), await queue(t, 'other')];
    const as = await user(t, tag);
    await api('PUT', path`permissions/${'/'}/${as.name}`, { configure: '\\.own$', write: '', read: '.*' });
    const page = await visit(t, `#/${path`queues/${'/'}/${other}`}`, { as });
    const offered = async () => {
      const ids = ['section-queue-publish', 'section-queue-get', 'purge', 'delete'];
      const counts = await Promise.all(ids.map((id) => page.getByTestId(id).count()));
      return ids.filter((_, at) => counts[at] > 0);
    };
    await page.getByRole('heading', { name: other }).waitFor();
    assert.deepEqual(await offered(), ['section-queue-get', 'purge']);
    assert.equal(await page.getByTestId('edit-settings').count(), 0);
    await page.evaluate((to) => (location.hash = to), `#/${path`queues/${'/'}/${own}`}`);
    await page.getByRole('heading', { name: own }).waitFor();
    assert.deepEqual(await offered(), ['section-queue-get', 'purge', 'delete']);
  });
}
