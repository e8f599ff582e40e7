// lib/viewer.js: the curl command for a user who logged in with a token.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { onCleanup, visit, waitForToast } from './harness.mjs';
import { IdentityProvider } from './identity-provider.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';

test('the curl command of an OAuth 2 user has a placeholder for the token', { skip }, async (t) => {
  const provider = new IdentityProvider();
  await provider.listen();
  onCleanup(t, () => provider.close());
  await stopCluster();
  onCleanup(t, stopCluster);
  const [node] = await startCluster(1, {
    'auth_backends.1': 'internal',
    'auth_backends.2': 'oauth2',
    'auth_oauth2.resource_server_id': 'rabbitmq',
    'auth_oauth2.issuer': provider.issuer,
  });
  await provider.register(node.base);
  await node.api('PUT', 'queues/%2F/orders', { durable: true });
  await node.api('POST', 'exchanges/%2F/amq.default/publish', {
    routing_key: 'orders',
    payload: 'x',
    payload_encoding: 'string',
    properties: {},
  });
  const token = provider.token('alice');
  const page = await visit(t, '#/queues/%2F/orders/messages', {
    as: null,
    base: node.base,
    permissions: ['clipboard-read', 'clipboard-write'],
  });
  await page.evaluate((value) => sessionStorage.setItem('leveret.login /', value), `Bearer ${token}`);
  await page.reload();
  await page.getByTestId('show-message').click();
  await page.getByTestId('copy-command').click();
  await waitForToast(page, 'Copied');
  const command = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(command, /^curl -H "authorization: Bearer \$TOKEN" -H 'content-type/);
  assert.ok(!command.includes(token));
});
