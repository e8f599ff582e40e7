// Login with OAuth 2: the authorisation code flow with PKCE, logins that start at the identity provider, token renewal and logout.
//
// The broker makes the requests to the provider's token endpoint, so the UI's scripts talk to no other host.
import { Api, ApiError, login } from './api.js';

/**
 * @typedef {{ id: string, label?: string, oauth_provider_url: string, oauth_initiated_logon_type?: string }} ResourceServer
 * @typedef {{ servers: ResourceServer[], offersPassword: boolean, known: boolean }} LoginOptions
 * @typedef {{ access_token: string, refresh_token?: string, id_token?: string, expires_in?: number | string }} Tokens
 * @typedef {{ resource: string, state: string, code_verifier: string, logout_url?: string, route: string }} PendingLogin
 *
 * @typedef {object} Grant The state of an OAuth 2 login, apart from its access token. All tabs of the login share it.
 * @property {string} id Identifies the login. It is no secret.
 * @property {number} renewals The number of renewals so far, which tells newer tokens from older ones.
 * @property {string} [resource]
 * @property {string} [logoutUrl]
 * @property {string} [refreshToken]
 * @property {string} [idToken]
 * @property {number} [renewAt] In ms since the epoch, like `expiresAt`.
 * @property {number} [expiresAt]
 * @property {number} [endsAt] The end of the login by the broker's session timeout.
 *
 * @typedef {{ id: string, renewals: number, until: number }} Claim A tab's exclusive right to use the refresh token, until a time.
 */

const BASE = new URL('.', document.baseURI);
/** The redirect URI that identity providers have registered for RabbitMQ's UI. The broker redirects it to `BASE`. */
const REDIRECT_URI = new URL('js/oidc-oauth/login-callback.html', BASE).href;
const PENDING_KEY = `leveret.pending-login ${BASE.pathname}`;
const TOKEN_FRAGMENT = '#access_token=';
/** Times in ms. A claim expires because its tab may close during the renewal. */
const CLAIM_LIMIT = 30_000;
const OTHER_TAB_LIMIT = 5000;
const RETRY_DELAY = 5000;
const api = new Api();

/** `known` is false until the broker has responded. @type {LoginOptions} */
export let loginOptions = { servers: [], offersPassword: true, known: false };
/** @type {Promise<void> | null} */
let renewal = null;
let timer = 0;
// This runs on import, so that the code or token leaves the address bar before the pages load.
const callback = takeCallback();
window.addEventListener('hashchange', () => location.hash.startsWith(TOKEN_FRAGMENT) && location.reload());
login.onGrant({ changed: scheduleRenewal, renew });

/** Returns the provider's response from the URL, and removes it from the address bar and the tab's history. */
function takeCallback() {
  const query = new URLSearchParams(location.search);
  const token = location.hash.startsWith(TOKEN_FRAGMENT) ? new URLSearchParams(location.hash.slice(1)).get('access_token') : null;
  if (token === null && !query.has('code') && !query.has('error')) return null;
  history.replaceState(null, '', location.pathname + (token === null ? location.hash : ''));
  return { query, token };
}

/** Asks the broker for the ways to log in. Without a response, the password form is offered. */
export async function loadLoginOptions() {
  try {
    const auth = await api.sendAnonymously('GET', 'auth');
    const servers = auth.oauth_enabled ? Object.values(auth.oauth_resource_servers ?? {}) : [];
    loginOptions = { servers, offersPassword: servers.length === 0 || !auth.oauth_disable_basic_auth, known: true };
  } catch {
    // The login page asks again.
  }
}

/** @param {ResourceServer} server */
const startsAtProvider = (server) => server.oauth_initiated_logon_type === 'idp_initiated';

/** Sends the browser to the identity provider. @param {ResourceServer} server */
export async function beginLogin(server) {
  if (startsAtProvider(server)) return location.assign(server.oauth_provider_url);
  const { url, ...secrets } = await post('authorize', { resource: server.id, redirect_uri: REDIRECT_URI });
  sessionStorage.setItem(PENDING_KEY, JSON.stringify({ ...secrets, resource: server.id, route: location.hash }));
  location.assign(url);
}

/**
 * Stores the tokens if the browser has just returned from the identity provider, and returns whether it has. Throws if the login failed.
 * @returns {Promise<boolean>}
 */
export async function finishLogin() {
  if (!callback || (loginOptions.known && loginOptions.servers.length === 0)) return false;
  const { query, token } = callback;
  const grant = { id: crypto.getRandomValues(new Uint32Array(2)).join('-'), renewals: 0 };
  if (token !== null) {
    if (!loginOptions.servers.some(startsAtProvider)) throw new Error('A login must start on this page. Log in again.');
    if (!/^[!-~]+$/.test(token)) throw new Error('The identity provider sent a malformed token.');
    storeTokens(grant, { access_token: token });
    return true;
  }
  /** @type {PendingLogin | null} */
  const stored = JSON.parse(sessionStorage.getItem(PENDING_KEY) ?? 'null');
  sessionStorage.removeItem(PENDING_KEY);
  const pending = stored?.state === query.get('state') ? stored : null;
  if (!pending) {
    // Anyone can write a link with an error text, so that text is shown only with the right state.
    const isRefusedPost = query.get('error') === 'access_denied' && !query.has('state');
    if (isRefusedPost) throw new Error('The broker refused the token. It may have expired, or it may lack a management tag.');
    throw new Error('The response of the identity provider does not belong to a login from this tab. Log in again.');
  }
  history.replaceState(null, '', location.pathname + pending.route);
  if (query.has('error')) {
    throw new Error(`The identity provider refused the login: ${query.get('error_description') || query.get('error')}`);
  }
  const { resource, code_verifier, logout_url } = pending;
  const tokens = await post('token', { resource, code: query.get('code'), code_verifier, redirect_uri: REDIRECT_URI });
  storeTokens({ ...grant, resource, logoutUrl: logout_url }, tokens);
  return true;
}

/** Returns the URL that ends the current login at the identity provider, if it has one. */
export function providerLogoutUrl() {
  const grant = login.grant();
  if (!grant?.logoutUrl) return undefined;
  const url = new URL(grant.logoutUrl);
  if (grant.idToken) url.searchParams.set('id_token_hint', grant.idToken);
  url.searchParams.set('post_logout_redirect_uri', BASE.href);
  return url.href;
}

/** @param {'authorize' | 'token'} step @param {object} body */
async function post(step, body) {
  try {
    return await api.sendAnonymously('POST', `leveret/oauth/${step}`, { body });
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    const text = error.status === 0 ? 'Cannot reach the broker.' : error.message.replace(/^./, (first) => first.toUpperCase());
    throw new ApiError(error.status, error.kind, text);
  }
}

/** @param {Grant} grant @param {Tokens} tokens */
function storeTokens(grant, tokens) {
  const lifetime = Number(tokens.expires_in) * 1000;
  const expiresAt = lifetime > 0 ? Date.now() + lifetime : undefined;
  login.store(`Bearer ${tokens.access_token}`, {
    ...grant,
    refreshToken: tokens.refresh_token ?? grant.refreshToken,
    idToken: tokens.id_token ?? grant.idToken,
    expiresAt,
    // Browsers may delay the timers of a background tab by a minute.
    renewAt: expiresAt && expiresAt - Math.min(lifetime / 2, 90_000),
  });
}

/** @param {number} [minimumDelay] */
function scheduleRenewal(minimumDelay = 0) {
  clearTimeout(timer);
  const grant = login.grant();
  if (!grant?.refreshToken || !grant.renewAt) return;
  // A longer delay would overflow the timer.
  const delay = Math.min(Math.max(grant.renewAt - Date.now(), minimumDelay), 2 ** 31 - 1);
  timer = setTimeout(() => renew().catch(() => scheduleRenewal(RETRY_DELAY)), delay);
}

/** Replaces the access token if the login has a valid refresh token. Throws if the broker or the provider is unavailable. */
function renew() {
  return (renewal ??= renewOnce().finally(() => (renewal = null)));
}

async function renewOnce() {
  const grant = login.grant();
  if (!grant?.refreshToken) return;
  const isCurrent = () => login.grant() === grant;
  const started = Date.now();
  while (isCurrent() && !(await claimRenewal(grant, Date.now() - started < OTHER_TAB_LIMIT))) {
    login.askOtherTabs();
    await new Promise((resolve) => setTimeout(resolve, 200));
  }
  if (!isCurrent()) return;
  let { renewals } = grant;
  try {
    const tokens = await post('token', { resource: grant.resource, refresh_token: grant.refreshToken });
    if (!isCurrent()) return;
    renewals += 1;
    storeTokens({ ...grant, renewals }, tokens);
    login.tellOtherTabs();
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 400) throw error;
    // The provider refused the refresh token, so the session ends when the access token expires.
    if (isCurrent()) login.updateGrant({ ...grant, refreshToken: undefined });
  } finally {
    await updateClaim(() => ({ id: grant.id, renewals, until: 0 }));
  }
}

/**
 * Returns whether this tab may use the refresh token. A provider that rotates refresh tokens ends the login when one is used twice.
 * @param {Grant} grant
 * @param {boolean} waitsForNewer whether to leave a used refresh token alone, because another tab may still send the newer one
 */
function claimRenewal({ id, renewals }, waitsForNewer) {
  return updateClaim((held) => {
    const isTaken = held?.id === id && (held.until > Date.now() || (waitsForNewer && held.renewals > renewals));
    return isTaken ? null : { id, renewals, until: Date.now() + CLAIM_LIMIT };
  });
}

/**
 * Replaces the claim atomically, unless `change` returns null, and returns whether this tab may go on. The claim is in IndexedDB because
 * Web Locks do not exist on pages served over plain HTTP. Without IndexedDB, each tab goes on.
 * @param {(held: Claim | undefined) => Claim | null} change
 * @returns {Promise<boolean>}
 */
function updateClaim(change) {
  return new Promise((resolve, reject) => {
    const opening = indexedDB.open('leveret.renewal');
    opening.onupgradeneeded = () => opening.result.createObjectStore('claims');
    opening.onerror = reject;
    opening.onsuccess = () => {
      const transaction = opening.result.transaction('claims', 'readwrite');
      const claims = transaction.objectStore('claims');
      const reading = claims.get(BASE.pathname);
      reading.onsuccess = () => {
        const claim = change(reading.result);
        if (claim) claims.put(claim, BASE.pathname);
        transaction.oncomplete = () => resolve(claim !== null);
      };
      transaction.onabort = reject;
      // The database closes after the transaction.
      opening.result.close();
    };
  }).catch(() => true);
}
