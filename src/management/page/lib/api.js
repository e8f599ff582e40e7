// Client for the management API. Paths are relative to the page, and requests carry the credentials of the logged-in user.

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
/** Optional API paths that returned 404. They are not requested again. @type {Set<string>} */
const missing = new Set();
let authorization = stored();
/** Called with the reason when the broker rejects the credentials or another tab logs out. @type {(why: string) => void} */
let refused = () => {};

function stored() {
  try {
    return sessionStorage.getItem(KEY) ?? '';
  } catch {
    return '';
  }
}

// Each tab stores its own credentials. A new tab requests them from the open tabs, so that a link opens without another login. The
// credentials are gone when the last tab closes.
const tabs = new BroadcastChannel(KEY);
/** @type {(found?: unknown) => void} */
let told = () => {};
let asking = false;
/**
 * Settles when a password change ends. Until then, a read that fails with the old password must not log the user out.
 * @type {Promise<void>}
 */
let renewed = Promise.resolve();
tabs.onmessage = ({ data }) => {
  if (data === 'who?') {
    if (authorization) tabs.postMessage(authorization);
  } else if (data === 'out') {
    if (authorization) refused('');
  } else if (asking) {
    login.keep(data);
    told();
  }
};

export const login = {
  /**
   * Waits for credentials from this tab or another open tab. Other tabs may be busy or may not exist, so `onSlow` is called if none replies
   * promptly.
   * @param {() => void} meanwhile
   * @returns {Promise<void>}
   */
  async find(meanwhile) {
    if (authorization) return;
    asking = true;
    const answer = new Promise((resolve) => (told = resolve));
    tabs.postMessage('who?');
    const timer = setTimeout(meanwhile, 150);
    await answer;
    clearTimeout(timer);
  },
  /** @param {string} user @param {string} password */
  as(user, password) {
    const text = new TextEncoder().encode(`${user}:${password}`);
    login.keep(`Basic ${btoa(String.fromCharCode(...text))}`);
  },
  /**
   * Changes the logged-in user's password by calling `change`, and keeps the user logged in.
   * @param {string} user
   * @param {string} password
   * @param {() => Promise<unknown>} change
   */
  renew(user, password, change) {
    const done = change().then(() => login.as(user, password));
    renewed = done.catch(() => {});
    return done;
  },
  /** Logs out in all tabs. */
  end() {
    login.forget();
    tabs.postMessage('out');
  },
  forget() {
    login.keep('');
  },
  /** @param {string} value */
  keep(value) {
    authorization = value;
    if (value) asking = false;
    missing.clear();
    try {
      if (value) sessionStorage.setItem(KEY, value);
      else sessionStorage.removeItem(KEY);
    } catch {
      // Without storage, the credentials last until the page is reloaded.
    }
  },
  /** @param {(why: string) => void} then */
  onRefused(then) {
    refused = then;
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
  }

  /** @param {string} where @param {Query} [query] @returns {Promise<any>} */
  get(where, query) {
    return this.send('GET', where, { query });
  }

  /**
   * Like `get`, but returns null if the broker does not have the path, such as `leveret/…` on RabbitMQ.
   * @param {string} where
   * @param {Query} [query]
   * @returns {Promise<any>}
   */
  async maybe(where, query) {
    if (missing.has(where)) return null;
    try {
      return await this.get(where, query);
    } catch (error) {
      if (!(error instanceof ApiError) || error.status !== 404) throw error;
      missing.add(where);
      return null;
    }
  }

  /** @param {string} where @param {unknown} [body] @returns {Promise<any>} */
  put(where, body = {}) {
    return this.send('PUT', where, { body });
  }

  /** @param {string} where @param {unknown} [body] @returns {Promise<any>} */
  post(where, body = {}) {
    return this.send('POST', where, { body });
  }

  /** @param {string} where @param {Query} [query] @param {Record<string, string>} [headers] @returns {Promise<any>} */
  delete(where, query, headers) {
    return this.send('DELETE', where, { query, headers });
  }

  /**
   * @typedef {{ query?: Query, body?: unknown, headers?: Record<string, string> }} Options
   * @param {string} method
   * @param {string} where relative to `api/`
   * @param {Options} options
   * @returns {Promise<any>}
   */
  async send(method, where, options) {
    const { query = {}, body, headers = {} } = options;
    const by = authorization;
    const kept = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
    const search = new URLSearchParams(kept.map(([name, value]) => [name, String(value)])).toString();
    const reads = method === 'GET';
    const limit = reads ? READ_LIMIT : WRITE_LIMIT;
    const expiry = new AbortController();
    const signal = reads && this.signal ? AbortSignal.any([this.signal, expiry.signal]) : expiry.signal;
    /** @type {RequestInit} */
    const request = { method, headers: { authorization, ...headers }, signal };
    if (body !== undefined) {
      request.body = JSON.stringify(body);
      request.headers = { ...request.headers, 'content-type': 'application/json' };
    }
    const timer = setTimeout(() => expiry.abort(), limit);
    let response, answer;
    try {
      response = await fetch(`api/${where}${search && `?${search}`}`, request);
      answer = decoded(await response.text());
    } catch {
      if (reads) this.signal?.throwIfAborted();
      const text = expiry.signal.aborted ? `The broker did not respond within ${limit / 1000} seconds.` : 'Cannot reach the broker.';
      throw new ApiError(0, 'no_answer', reads ? text : `${text} The change may still have been applied: check before you retry.`);
    } finally {
      clearTimeout(timer);
    }
    if (response.ok) return answer;
    const reason = Array.isArray(answer?.reason) ? answer.reason.join('; ') : answer?.reason;
    const error = new ApiError(
      response.status,
      answer?.error ?? '',
      reason || `The broker responded with HTTP ${response.status} ${response.statusText}.`,
    );
    // The API reports missing permissions as `not_authorised`, and a failed login as `not_authorized`.
    if (response.status === 401 && error.kind !== 'not_authorised' && where !== 'whoami') {
      if (reads) await renewed;
      if (by !== authorization && authorization) return this.send(method, where, options);
      refused('Your credentials are no longer valid. Log in again.');
    }
    throw error;
  }
}

/** @param {string} text */
function decoded(text) {
  if (text === '') return null;
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
