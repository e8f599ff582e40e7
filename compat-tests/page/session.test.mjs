// lib/api.js: a login that the broker lets expire.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { onCleanup, visit } from './harness.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';

test('with a session timeout, the page keeps a token instead of the password', { skip }, async (t) => {
  await stopCluster();
  const [node] = await startCluster(1, { 'management.login_session_timeout': 60 });
  onCleanup(t, stopCluster);
  const page = await visit(t, '#/', { as: { name: 'guest', password: 'guest' }, base: node.url });
  const stored = () => page.evaluate(() => sessionStorage.getItem('leveret.login /'));
  const token = await stored();
  assert.match(token, /^Bearer leveret-session\./);
  await page.reload();
  await page.locator('.page h1').waitFor();
  assert.equal(await stored(), token, 'a reload does not extend the session');
});
