// Client for the management API. Paths are relative to the page, and requests carry the credentials of the logged-in user.
import { toast } from './dialog.js';

/** An error response, with the broker's reason as its message. */
export class ApiError extends Error {
  /** @param {number} status 0 if there was no response @param {string} kind @param {string} reason */
  constructor(status, kind, reason) {
    super(reason);
    this.name = 'ApiError';
    this.status = status;
    this.kind = kind;
  }
}

/**
 * Builds a path with URL-encoded values: path`queues/${vhost}/${name}`. Also works for routes: '#/' + path`queues/${vhost}/${name}`.
 * @param {TemplateStringsArray} texts
 * @param {...(string | number)} parts
 */
export const path = (texts, ...parts) => String.raw({ raw: texts }, ...parts.map(encodeURIComponent));

// The storage key includes the path, because one host may serve several brokers under different paths.
const KEY = `leveret.login ${new URL('.', document.baseURI).pathname}`;
const GRANT_KEY = `${KEY} grant`;
export const SESSION_EXPIRED = 'Your session has expired. Log in again.';
/** Optional API paths that returned 404. They are not requested again. @type {Set<string>} */
const missingPaths = new Set();
let authorization = stored(KEY);
/** @typedef {import('./oauth.js').Grant} Grant */
/** Null unless the user logged in with OAuth 2. @type {Grant | null} */
let grant = JSON.parse(stored(GRANT_KEY) || 'null');
/** @type {number | undefined} */
let sessionMinutes;
let grantHandlers = { changed: () => {}, renew: async () => {} };
/** Called with the reason when the broker rejects the credentials or another tab logs out. @type {(reason: string) => void} */
let onLoggedOut = () => {};

/** @param {string} key */
function stored(key) {
  try {
    return sessionStorage.getItem(key) ?? '';
  } catch {
    return '';
  }
}

// Each tab stores its own credentials. A new tab requests them from the open tabs, so that a link opens without another login. The
// credentials are gone when the last tab closes.
const tabs = new BroadcastChannel(KEY);
/** @type {(found?: unknown) => void} */
let resolveLogin = () => {};
let awaitingLogin = false;
/**
 * Settles when a password change ends. Until then, a read that fails with the old password must not log the user out.
 * @type {Promise<void>}
 */
let passwordChange = Promise.resolve();
tabs.onmessage = ({ data }) => {
  if (data === 'who?') {
    login.tellOtherTabs();
  } else if (data === 'out') {
    if (authorization) onLoggedOut('');
  } else if (awaitingLogin) {
    login.store(data.authorization ?? data, data.grant);
    resolveLogin();
  } else if (grant && data.grant?.id === grant.id && data.grant.renewals > grant.renewals) {
    login.store(data.authorization, data.grant);
  }
};

export const login = {
  /**
   * Waits for credentials from this tab or another open tab. Other tabs may be busy or may not exist, so `onSlow` is called if none replies
   * promptly.
   * @param {() => void} onSlow
   * @returns {Promise<void>}
   */
  async find(onSlow) {
    if (authorization) return;
    awaitingLogin = true;
    const reply = new Promise((resolve) => (resolveLogin = resolve));
    login.askOtherTabs();
    const timer = setTimeout(onSlow, 150);
    await reply;
    clearTimeout(timer);
  },
  askOtherTabs() {
    tabs.postMessage('who?');
  },
  tellOtherTabs() {
    if (authorization) tabs.postMessage(grant ? { authorization, grant } : authorization);
  },
  /** @param {string} user @param {string} password */
  as(user, password) {
    const text = new TextEncoder().encode(`${user}:${password}`);
    login.store(`Basic ${btoa(String.fromCharCode(...text))}`);
  },
  /**
   * Changes the logged-in user's password by calling `change`, and keeps the user logged in.
   * @param {string} user
   * @param {string} password
   * @param {() => Promise<unknown>} change
   */
  renew(user, password, change) {
    const done = change()
      .then(() => login.as(user, password))
      .then(() => login.limit(sessionMinutes));
    passwordChange = done.catch(() => {});
    return done;
  },
  /**
   * Makes the login end after the broker's session timeout, if it has one. A password is exchanged for a token that the broker lets expire.
   * @param {number | undefined} minutes
   */
  async limit(minutes) {
    sessionMinutes = minutes;
    if (!minutes) return;
    if (grant) return login.store(authorization, { endsAt: Date.now() + minutes * 60_000, ...grant });
    if (!authorization.startsWith('Basic ')) return;
    const { token } = await new Api().sendAnonymously('POST', 'login', { headers: { authorization } });
    if (token.type === 'bearer') login.store(`Bearer ${token.value}`);
  },
  /** Logs out in all tabs. */
  end() {
    login.forget();
    tabs.postMessage('out');
  },
  forget() {
    login.store('');
  },
  /** @param {string} value the `Authorization` header @param {Grant | null} [newGrant] */
  store(value, newGrant = null) {
    authorization = value;
    grant = newGrant;
    grantHandlers.changed();
    if (value) awaitingLogin = false;
    missingPaths.clear();
    try {
      if (value) sessionStorage.setItem(KEY, value);
      else sessionStorage.removeItem(KEY);
      if (grant) sessionStorage.setItem(GRANT_KEY, JSON.stringify(grant));
      else sessionStorage.removeItem(GRANT_KEY);
    } catch {
      // Without storage, the credentials last until the page is reloaded.
    }
  },
  grant: () => grant,
  usesToken: () => authorization.startsWith('Bearer '),
  /** @param {Grant} newGrant */
  updateGrant(newGrant) {
    login.store(authorization, newGrant);
  },
  /**
   * `changed` is called now and whenever the grant changes. `renew` tries to replace the access token.
   * @param {typeof grantHandlers} handlers
   */
  onGrant(handlers) {
    grantHandlers = handlers;
    handlers.changed();
  },
  /** @param {(reason: string) => void} handler */
  onLoggedOut(handler) {
    onLoggedOut = handler;
  },
};

/** @typedef {Record<string, string | number | boolean | undefined>} Query Parameters that are undefined or '' are omitted. */

/** Time limits in ms, for the whole response. They exceed the broker's own, so that its more precise error usually arrives first. */
const READ_LIMIT = 45_000;
const WRITE_LIMIT = 120_000;

/** A client whose reads are cancelled by `signal`. Writes end only with their response or their time limit. */
export class Api {
  /** @param {AbortSignal} [signal] */
  constructor(signal) {
    this.signal = signal;
    /** For each endpoint, the nodes whose data its latest response lacks. @type {Map<string, string[]>} */
    this.unreachableNodes = new Map();
  }

  /** @param {string} endpoint @param {Query} [query] @returns {Promise<any>} */
  get(endpoint, query) {
    return this.send('GET', endpoint, { query });
  }

  /**
   * Like `get`, but returns null if the broker does not have the path, such as `leveret/…` on RabbitMQ.
   * @param {string} endpoint
   * @param {Query} [query]
   * @returns {Promise<any>}
   */
  async maybe(endpoint, query) {
    if (missingPaths.has(endpoint)) return null;
    try {
      return await this.get(endpoint, query);
    } catch (error) {
      if (!(error instanceof ApiError) || error.status !== 404) throw error;
      missingPaths.add(endpoint);
      return null;
    }
  }

  /** @param {string} endpoint @param {unknown} [body] @returns {Promise<any>} */
  put(endpoint, body = {}) {
    return this.send('PUT', endpoint, { body });
  }

  /** @param {string} endpoint @param {unknown} [body] @returns {Promise<any>} */
  post(endpoint, body = {}) {
    return this.send('POST', endpoint, { body });
  }

  /** @param {string} endpoint @param {Query} [query] @param {Record<string, string>} [headers] @returns {Promise<any>} */
  delete(endpoint, query, headers) {
    return this.send('DELETE', endpoint, { query, headers });
  }

  /**
   * Sends a request with the user's credentials. Logs the user out if the broker rejects them and they cannot be renewed.
   * @typedef {{ query?: Query, body?: unknown, headers?: Record<string, string> }} Options
   * @param {string} method
   * @param {string} endpoint relative to `api/`
   * @param {Options} options
   * @param {boolean} [mayRenew] whether to renew an expired or rejected access token
   * @returns {Promise<any>}
   */
  async send(method, endpoint, options, mayRenew = true) {
    if (grant?.endsAt && grant.endsAt <= Date.now()) {
      onLoggedOut(SESSION_EXPIRED);
      throw new ApiError(401, 'not_authorized', SESSION_EXPIRED);
    }
    // An expired token would count as a failed login, and the broker throttles those.
    if (mayRenew && grant?.expiresAt && grant.expiresAt <= Date.now()) await grantHandlers.renew();
    const sentAuthorization = authorization;
    try {
      return await this.sendAnonymously(method, endpoint, { ...options, headers: { authorization, ...options.headers } });
    } catch (error) {
      // The API reports missing permissions as `not_authorised`, and a failed login as `not_authorized`.
      if (!(error instanceof ApiError) || error.status !== 401 || error.kind === 'not_authorised') throw error;
      if (endpoint === 'whoami' && !grant) throw error;
      if (method === 'GET') await passwordChange;
      if (mayRenew && sentAuthorization === authorization) await grantHandlers.renew();
      // After a logout, a late response must not replace the login page and its message.
      if (!authorization) throw error;
      if (sentAuthorization !== authorization) return this.send(method, endpoint, options, false);
      const reason = authorization.startsWith('Bearer ') ? SESSION_EXPIRED : 'Your credentials are no longer valid. Log in again.';
      if (endpoint !== 'whoami') onLoggedOut(reason);
      throw error;
    }
  }

  /**
   * Like `send`, but does not add the user's credentials.
   * @param {string} method
   * @param {string} endpoint
   * @param {Options} [options]
   * @returns {Promise<any>}
   */
  async sendAnonymously(method, endpoint, { query = {}, body, headers = {} } = {}) {
    const parameters = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
    const search = new URLSearchParams(parameters.map(([name, value]) => [name, String(value)])).toString();
    const isRead = method === 'GET';
    const limit = isRead ? READ_LIMIT : WRITE_LIMIT;
    const expiry = new AbortController();
    const signal = isRead && this.signal ? AbortSignal.any([this.signal, expiry.signal]) : expiry.signal;
    /** @type {RequestInit} */
    const request = { method, headers, signal };
    if (body !== undefined) {
      request.body = JSON.stringify(body);
      request.headers = { ...request.headers, 'content-type': 'application/json' };
    }
    const timer = setTimeout(() => expiry.abort(), limit);
    let response, result;
    try {
      response = await fetch(`api/${endpoint}${search && `?${search}`}`, request);
      result = parseBody(await response.text());
    } catch {
      if (isRead) this.signal?.throwIfAborted();
      const text = expiry.signal.aborted ? `The broker did not respond within ${limit / 1000} seconds.` : 'Cannot reach the broker.';
      throw new ApiError(0, 'no_answer', isRead ? text : `${text} The change may still have been applied: check before you retry.`);
    } finally {
      clearTimeout(timer);
    }
    for (const warning of warnings(response)) toast(`Warning: ${warning}`, 'warn');
    if (isRead) this.unreachableNodes.set(endpoint, response.headers.get('x-leveret-silent-nodes')?.split(', ') ?? []);
    if (response.ok) return result;
    const reason = Array.isArray(result?.reason) ? result.reason.join('; ') : result?.reason;
    throw new ApiError(
      response.status,
      result?.error ?? '',
      reason || `The broker responded with HTTP ${response.status} ${response.statusText}.`,
    );
  }
}

/** The broker's warnings about a change. The browser joins the percent-encoded headers with commas. @param {Response} response */
const warnings = (response) => response.headers.get('x-leveret-warning')?.split(', ').map(decodeURIComponent) ?? [];

/** @param {string} text */
function parseBody(text) {
  if (text === '') return null;
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
