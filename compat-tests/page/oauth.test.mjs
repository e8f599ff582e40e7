// lib/oauth.js: logins with a real OpenID provider, on the embedded UI of a node that these tests start.
import assert from 'node:assert/strict';
import { after, before, describe, test } from 'node:test';
import { binary, startCluster, stopCluster } from './cluster.mjs';
import { until, visit } from './harness.mjs';
import { CLIENT_ID, IdentityProvider, TOKEN_SECONDS } from './identity-provider.mjs';

const skip = binary ? false : 'LEVERET_BIN is not set';
let provider;
let base;

/** Runs a provider and a node for the tests of one suite. `settings` returns further configuration for an issuer. */
function useBroker(settings) {
  before(async () => {
    provider = new IdentityProvider();
    await provider.listen();
    await stopCluster();
    const [node] = await startCluster(1, {
      'auth_backends.1': 'internal',
      'auth_backends.2': 'oauth2',
      'auth_oauth2.resource_server_id': 'rabbitmq',
      'auth_oauth2.issuer': provider.issuer,
      'management.oauth_enabled': true,
      'management.oauth_client_id': CLIENT_ID,
      'management.oauth_scopes': 'openid',
      ...settings(provider.issuer),
    });
    base = node.url;
    await provider.register(base);
  });
  after(async () => {
    await stopCluster();
    provider.close();
  });
}

function openLoginPage(t, address = '#/queues', expected = []) {
  provider.grants = [];
  return visit(t, address, { as: null, base, refresh: 0, expected });
}

async function logIn(page, name) {
  await page.getByRole('button', { name: 'Log in with rabbitmq' }).click();
  await page.fill('[name=login]', name);
  await page.fill('[name=password]', 'any');
  await page.getByRole('button', { name: 'Sign-in' }).click();
  await page.getByRole('button', { name: 'Continue' }).click();
}

const heading = (page, name) => page.getByRole('heading', { name, exact: true }).waitFor();
const alert = (page, text) => page.getByRole('alert').getByText(text).waitFor();
const go = (page, route) => page.evaluate((hash) => (location.hash = hash), route);

async function openSession(t, name, expected) {
  const page = await openLoginPage(t, '#/queues', expected);
  await logIn(page, name);
  await heading(page, 'Queues and Streams');
  return page;
}

/** Makes the broker see an expired token in place of the tab's current one, in requests for the exchanges. */
async function expireToken(page) {
  let current;
  await page.route('**/api/exchanges?*', (route) => {
    const headers = route.request().headers();
    current ??= headers.authorization;
    if (headers.authorization === current) headers.authorization = `Bearer ${provider.token('alice', -3600)}`;
    return route.continue({ headers });
  });
}

describe('a login that starts in the UI, behind a path prefix', { skip }, () => {
  useBroker(() => ({ 'management.path_prefix': '/broker' }));

  test('the login returns to the deep link and survives a reload, and no password form is offered', async (t) => {
    const page = await openLoginPage(t, '#/exchanges/%2F/amq.topic');
    await page.getByTestId('oauth-login').waitFor();
    assert.equal(await page.getByTestId('form-login').count(), 0);
    await logIn(page, 'alice');
    await page.getByRole('heading', { name: 'amq.topic' }).waitFor();
    assert.equal(page.url(), `${base}#/exchanges/%2F/amq.topic`);
    await page.reload();
    await page.getByTestId('user').getByText('alice').waitFor();
    assert.deepEqual(provider.grants, ['authorization_code']);
  });

  test('an idle tab renews a short-lived access token', async (t) => {
    const page = await openSession(t, 'brief', ['401']);
    await until(() => provider.grants.length > 1);
    await go(page, '#/exchanges');
    await heading(page, 'Exchanges');
    assert.deepEqual(provider.grants, ['authorization_code', 'refresh_token']);
  });

  test('two tabs use each rotating refresh token only once', async (t) => {
    const page = await openLoginPage(t);
    await page.clock.install();
    await logIn(page, 'alice');
    await heading(page, 'Queues and Streams');
    const other = await page.context().newPage();
    await other.goto(`${base}#/queues`);
    await heading(other, 'Queues and Streams');
    for (const name of ['Exchanges', 'Connections']) {
      const count = provider.grants.length;
      await page.clock.fastForward(TOKEN_SECONDS * 1000);
      await until(() => provider.grants.length > count);
      for (const tab of [page, other]) {
        await go(tab, `#/${name.toLowerCase()}`);
        await heading(tab, name);
      }
    }
    assert.deepEqual(provider.grants, ['authorization_code', 'refresh_token', 'refresh_token']);
  });

  test('a request with a rejected token is repeated with a renewed one', async (t) => {
    const page = await openSession(t, 'alice', ['401']);
    await expireToken(page);
    await go(page, '#/exchanges');
    await heading(page, 'Exchanges');
    assert.deepEqual(provider.grants, ['authorization_code', 'refresh_token']);
  });

  test('without a refresh token, an expired session returns to the login page', async (t) => {
    const page = await openSession(t, 'once', ['401']);
    await expireToken(page);
    await go(page, '#/exchanges');
    await alert(page, 'Your session has expired. Log in again.');
  });

  test('logging out also ends the session at the provider', async (t) => {
    const page = await openSession(t, 'alice');
    await page.getByTestId('logout').click();
    await page.getByRole('button', { name: 'Yes, sign me out' }).waitFor();
    assert.ok(new URL(page.url()).searchParams.has('id_token_hint'));
    await page.getByRole('button', { name: 'Yes, sign me out' }).click();
    await page.getByTestId('oauth-login').click();
    await page.locator('[name=login]').waitFor();
  });

  test('a response with the wrong state is refused, and its code is not redeemed', async (t) => {
    const page = await openLoginPage(t);
    await page.route('**/api/leveret/oauth/authorize', async (route) =>
      route.fulfill({ json: { ...(await (await route.fetch()).json()), state: 'another' } }),
    );
    await logIn(page, 'alice');
    await alert(page, 'does not belong to a login from this tab');
    assert.deepEqual([page.url(), provider.grants], [base, []]);
  });

  test('an error from the provider is shown as text', async (t) => {
    const page = await openLoginPage(t);
    const request = page.waitForRequest((one) => one.url().startsWith(`${provider.issuer}/auth?`));
    await page.getByTestId('oauth-login').click();
    const state = new URL((await request).url()).searchParams.get('state');
    await page.locator('[name=login]').waitFor();
    const query = new URLSearchParams({ state, error: 'access_denied', error_description: '<b>Locked</b>' });
    await page.goto(`${base}js/oidc-oauth/login-callback.html?${query}`);
    await alert(page, 'The identity provider refused the login: <b>Locked</b>');
    assert.equal(page.url(), `${base}#/queues`);
  });

  test('a user without a management tag is told so, and can switch to another account', async (t) => {
    const page = await openLoginPage(t, '#/', ['401']);
    await logIn(page, 'untagged');
    await alert(page, 'Not management user');
    await page.getByTestId('provider-logout').click();
    await page.getByRole('button', { name: 'Yes, sign me out' }).click();
    await logIn(page, 'alice');
    await heading(page, 'Overview');
  });

  test('a token in the fragment is refused', async (t) => {
    const page = await openLoginPage(t, `#access_token=${provider.token('alice')}`);
    await alert(page, 'A login must start on this page.');
    assert.equal(page.url(), base);
  });
});

describe('a login that starts at the provider, next to the password form', { skip }, () => {
  useBroker((issuer) => ({
    'management.oauth_disable_basic_auth': false,
    'management.oauth_initiated_logon_type': 'idp_initiated',
    'management.oauth_provider_url': `${issuer}/portal`,
    'management.oauth_resource_servers.rabbitmq.label': 'Company portal',
  }));

  async function postToken(t, name) {
    const page = await openLoginPage(t);
    await page.getByRole('button', { name: 'Log in with Company portal' }).click();
    await page.fill('[name=access_token]', provider.token(name));
    await page.getByRole('button', { name: 'Open' }).click();
    return page;
  }

  test('a posted token starts a session and leaves the address bar', async (t) => {
    const page = await postToken(t, 'alice');
    await page.getByTestId('user').getByText('alice').waitFor();
    assert.equal(page.url(), base);
  });

  test('a posted token without a management tag is refused', async (t) => {
    await alert(await postToken(t, 'untagged'), 'The broker refused the token.');
  });

  test('a user of the provider is offered to declare a queue, but not to create an access key', async (t) => {
    const page = await postToken(t, 'manager');
    await page.getByRole('link', { name: 'Access Keys' }).click();
    await page.getByText('Only internal users can have one.').waitFor();
    assert.equal(await page.getByTestId('section-add-key').count(), 0);
    await go(page, '#/queues');
    await page.getByTestId('section-add-queue').waitFor();
  });

  test('a password still logs in', async (t) => {
    const page = await openLoginPage(t);
    await page.fill('[name=username]', 'guest');
    await page.fill('[name=password]', 'guest');
    await page.getByTestId('submit-login').click();
    await heading(page, 'Queues and Streams');
  });
});
