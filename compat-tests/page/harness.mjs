// Shared helpers for the UI tests: a browser, a logged-in user, an API client and unique names.
//
//     PAGE_URL=http://127.0.0.1:15672/ PAGE_USER=guest PAGE_PASSWORD=guest npm test
//
// Set CHROMIUM to the browser's path if none of `BROWSER_NAMES` is on PATH. A test waits for conditions instead of fixed times, deletes the
// objects it creates, and fails on any error in the browser console, including Content-Security-Policy violations.
//
// To keep a test reliable on a busy host:
// - Wait for toasts with `waitForToast`, because they disappear after a few seconds. Wait for broker state with `until`.
// - Do not click a button that the next refresh may remove. `refresh: 0` disables refreshing.
// - After an action on selected rows, wait until its button disappears before selecting other rows.
// - A page may request an object once more after deleting it. Allow that with `expected: ['404']`.
// - A number that depends on the host, such as its cores or limits, may appear twice, so use `.first()`.
// - Match numbers with `exact`, because generated names contain digits too.
// - Do not repeat failed logins. The broker would throttle every login from this address.
// - Use `navigate` to wait for another view of the same page.
// - Before counting elements, wait for an element that was not there before.
// - Any step may stall for minutes. Heartbeats, tokens and delays must last longer, and `pauseClock` stops the UI's own timers.
import assert from 'node:assert/strict';
import { accessSync, constants, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { delimiter, join } from 'node:path';
import { after } from 'node:test';
import amqp from 'amqplib';
import { chromium } from 'playwright-core';

const { PAGE_URL, BROKER_MANAGEMENT_URL = 'http://127.0.0.1:15672' } = process.env;
export const url = new URL(PAGE_URL ?? `${BROKER_MANAGEMENT_URL}/`).href;
const credentials = { name: process.env.PAGE_USER ?? 'guest', password: process.env.PAGE_PASSWORD ?? 'guest' };
const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
/** The timeout of every wait, ms. It is long because a busy host is slow. PAGE_LIMIT overrides it. */
const TIMEOUT = Number(process.env.PAGE_LIMIT ?? 300_000);
/** The headless shell comes first, because it takes half the time of the full browser. */
const BROWSER_NAMES = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome'];
const WINDOW = { viewport: { width: 1280, height: 900 }, reducedMotion: 'reduce' };
let count = 0;
let browser;
/** The tab that most tests share, and whether a test is using it. */
let sharedTab;
let sharedTabInUse = false;
/** The channel on which messages are published. */
let publishChannel;

after(async () => {
  await browser?.close();
  await (await publishChannel)?.connection.close();
});

/** The cleanup functions of each test. */
const cleanups = new WeakMap();

/** Registers a cleanup function. They run in reverse order, so the browser leaves a page before the page's objects are deleted. */
export function onCleanup(t, cleanup) {
  if (!cleanups.has(t)) {
    cleanups.set(t, []);
    t.after(async () => {
      const failures = [];
      for (const one of cleanups.get(t).reverse()) await (async () => one())().catch((error) => failures.push(error));
      if (failures.length > 0) throw failures[0];
    });
  }
  cleanups.get(t).push(cleanup);
}

/** A name that no other test uses. */
export const unique = (label) => `page.${process.pid}.${(count += 1)}.${label}`;

/** path`queues/${vhost}/${name}` */
export const path = (texts, ...parts) => String.raw({ raw: texts }, ...parts.map(encodeURIComponent));

function executable() {
  if (process.env.CHROMIUM) return process.env.CHROMIUM;
  for (const name of BROWSER_NAMES) {
    for (const directory of (process.env.PATH ?? '').split(delimiter)) {
      try {
        accessSync(join(directory, name), constants.X_OK);
        return join(directory, name);
      } catch {
        // Try the next directory.
      }
    }
  }
  throw new Error(`none of ${BROWSER_NAMES.join(', ')} is on PATH; set CHROMIUM to the path of a browser`);
}

/** Sends an API request. Returns null for 404. */
export async function api(method, where, body, user = credentials, base = url) {
  const authorization = `Basic ${Buffer.from(`${user.name}:${user.password}`).toString('base64')}`;
  const response = await fetch(new URL(`api/${where}`, base), {
    method,
    headers: { authorization, 'content-type': 'application/json' },
    body: body && JSON.stringify(body),
  });
  const text = await response.text();
  if (response.status === 404) return null;
  assert.ok(response.ok, `${method} ${where}: ${response.status} ${text}`);
  return text && JSON.parse(text);
}

/** Whether the broker is Leveret, which may have paths below `api/leveret/`. */
export const isLeveret = async () => /Leveret/i.test((await api('GET', 'overview')).erlang_full_version);

/** Declares a queue with `messages` messages in it. It is deleted when the test ends. */
export async function queue(t, label = 'queue', { messages = 0, ...options } = {}) {
  const name = unique(label);
  await api('PUT', path`queues/${'/'}/${name}`, { durable: true, ...options });
  onCleanup(t, () => api('DELETE', path`queues/${'/'}/${name}`));
  const all = Array.from({ length: messages }, (_, at) => JSON.stringify({ at: at + 1 }));
  await Promise.all(all.map((payload) => publish(name, payload, { content_type: 'application/json' })));
  return name;
}

async function openConnection(name, user) {
  const { listeners } = await api('GET', 'overview');
  const { port } = listeners.find(({ protocol }) => protocol === 'amqp');
  // Heartbeats are disabled, because the broker would close the connection if this process stalled.
  const connection = await amqp.connect(
    { hostname: new URL(url).hostname, port, username: user.name, password: user.password, heartbeat: 0 },
    { clientProperties: { connection_name: name } },
  );
  connection.on('error', () => {});
  return connection;
}

/**
 * Publishes a message to a queue and waits for the confirm. Concurrent calls keep their order and share one disk write.
 * Properties use the API's names.
 */
export async function publish(name, payload, properties = {}) {
  const channel = await (publishChannel ??= openConnection('page tests', credentials).then((connection) =>
    connection.createConfirmChannel(),
  ));
  const options = Object.entries({ delivery_mode: 2, ...properties }).map(([key, value]) => [
    key.replace(/_(.)/g, (_, letter) => letter.toUpperCase()),
    value,
  ]);
  await new Promise((resolve, reject) =>
    channel.sendToQueue(name, Buffer.from(payload), Object.fromEntries(options), (error) => (error ? reject(error) : resolve())),
  );
}

/** Opens an AMQP connection with this name. It is closed when the test ends. */
export async function client(t, name, user = credentials) {
  const connection = await openConnection(name, user);
  onCleanup(t, () => connection.close().catch(() => {}));
  return connection;
}

/** Creates a user with these tags and all permissions in `/`. It is deleted when the test ends. */
export async function user(t, tags) {
  const account = { name: unique('user'), password: unique('secret') };
  await api('PUT', path`users/${account.name}`, { password: account.password, tags });
  onCleanup(t, () => api('DELETE', path`users/${account.name}`));
  await api('PUT', path`permissions/${'/'}/${account.name}`, { configure: '.*', write: '.*', read: '.*' });
  return account;
}

/** Polls until a condition on the broker is true. */
export async function until(condition, description = condition.toString()) {
  for (const end = Date.now() + TIMEOUT; Date.now() < end;) {
    if (await condition()) return;
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  assert.fail(`timed out waiting for: ${description}`);
}

/** Starts the browser. A start can fail on a busy host, so it is tried twice. Tests themselves are never retried. */
async function launchBrowser() {
  try {
    return await launchBrowserOnce();
  } catch (error) {
    console.error(`the browser did not start; trying again: ${error}`);
    return launchBrowserOnce();
  }
}

function launchBrowserOnce() {
  return chromium.launch({
    executablePath: executable(),
    timeout: TIMEOUT,
    args: [
      '--disable-gpu',
      // Do not abort if the host stalls for a while.
      '--disable-gpu-watchdog',
      '--disable-quic',
      '--no-first-run',
      '--disable-background-networking',
      '--disable-component-update',
      '--disable-sync',
      // Starting a process takes as long as a test.
      '--process-per-site',
      ...(process.getuid?.() === 0 ? ['--no-sandbox'] : []),
    ],
  });
}

/** The URL of an idle tab. It runs no scripts, and gives access to the browser storage of the UI's origin. */
const idleUrl = (base) => new URL('icon.svg', base).href;

/** Opens a tab in a new browser context. */
async function openTab(options) {
  const context = await browser.newContext({ ...WINDOW, ...options });
  context.setDefaultTimeout(TIMEOUT);
  // Record toasts for `waitForToast`, because they disappear after a few seconds.
  await context.addInitScript(() => {
    globalThis.toasts = [];
    const watch = new MutationObserver((changes) => {
      for (const node of changes.flatMap((change) => [...change.addedNodes]))
        if (node.dataset?.testid === 'toast-good') globalThis.toasts.push(node.textContent);
    });
    watch.observe(document, { childList: true, subtree: true });
  });
  return context.newPage();
}

/** Waits until the page has shown a success toast with this text, at any time since it was loaded. */
export const waitForToast = (page, text) => page.waitForFunction((part) => globalThis.toasts.some((one) => one.includes(part)), text);

/**
 * Runs an action that leads to another view, and waits for that view. The old view stays visible and clickable until then, so use this when
 * the two look alike, such as the same page with another virtual host or search.
 */
export async function navigate(page, action) {
  const before = await page.locator('.page > div').elementHandle();
  await action();
  await page.waitForFunction((view) => !view.isConnected, before);
}

/**
 * Stops the page's clock, so that its timers fire only when the test advances `page.clock`. The clock stays in the browser context, so the
 * test must have its own window.
 */
export async function pauseClock(page) {
  // `pauseAt` accepts only a time that the page's clock has not reached yet.
  await page.clock.install({ time: 0 });
  await page.clock.pauseAt(Date.now());
}

/** Resets the shared tab for the next test. */
async function resetTab(page) {
  const [, ...tabs] = page.context().pages();
  await Promise.all(tabs.map((tab) => tab.close()));
  await page.goto(idleUrl(url));
  await page.unrouteAll({ behavior: 'ignoreErrors' });
}

/**
 * Opens the UI at a route as a logged-in user, or without a login if `as` is null. `expected` lists substrings of console errors to allow,
 * because the browser logs each failed request as an error. Other options are passed to the browser context.
 *
 * The next test reuses the tab. A test that changes more than the URL and request routes, such as the viewport or an injected script, must
 * pass a context option to get its own window.
 */
export async function visit(t, address = '#/', { as = credentials, expected = [], refresh = 5, base = url, ...options } = {}) {
  // Relaunch a crashed browser, so that a crash fails only one test.
  if (!browser?.isConnected()) [browser, sharedTab, sharedTabInUse] = [await launchBrowser(), undefined, false];
  const own = Object.keys(options).length > 0 || base !== url || sharedTabInUse;
  const page = own ? await openTab(options) : (sharedTab ??= await openTab());
  if (!own) sharedTabInUse = true;
  const errors = [];
  const record = (text) => !expected.some((part) => text.includes(part)) && errors.push(text);
  const onConsole = (message) => {
    const from = message.location().url;
    // Ignore 404s for endpoints that older brokers or RabbitMQ lack, and for the favicon that the browser requests by itself.
    const harmless = (from.includes('/api/leveret/') || from.endsWith('/favicon.ico')) && message.text().includes('404');
    if (message.type() === 'error' && !harmless) record(`${message.text()} ${from}`);
  };
  const onPageError = (error) => record(String(error.stack));
  page.on('console', onConsole).on('pageerror', onPageError);
  onCleanup(t, async () => {
    if (!browser.isConnected()) return;
    if (own) {
      await page.unrouteAll({ behavior: 'ignoreErrors' });
      await page.context().close();
    } else {
      await resetTab(page);
      page.off('console', onConsole).off('pageerror', onPageError);
      sharedTabInUse = false;
    }
    assert.deepEqual(errors, [], 'errors in the console');
  });
  const authorization = as && `Basic ${Buffer.from(`${as.name}:${as.password}`).toString('base64')}`;
  const login = [`leveret.login ${new URL(base).pathname}`, authorization];
  if (page.url() !== idleUrl(base)) await page.goto(idleUrl(base));
  await page.evaluate(
    ([seconds, [key, value]]) => {
      localStorage.clear();
      sessionStorage.clear();
      localStorage.setItem('leveret.refresh', String(seconds));
      if (value) sessionStorage.setItem(key, value);
    },
    [refresh, login],
  );
  await page.goto(base + address);
  if (as) await page.locator('.page h1').waitFor();
  return page;
}

/** Fails on serious accessibility violations, in both themes. */
export async function assertAccessible(page) {
  if (!(await page.evaluate(() => Boolean(globalThis.axe)))) await page.evaluate(axe);
  for (const theme of ['light', 'dark']) {
    await page.getByTestId('theme').selectOption(theme);
    const found = await page.evaluate(
      async (runOnly) => {
        const { violations } = await globalThis.axe.run({ resultTypes: ['violations'], preload: false, runOnly });
        return violations
          .filter((one) => ['serious', 'critical'].includes(one.impact))
          .map(({ id, nodes }) => [id, ...nodes.slice(0, 3).map((node) => `${node.html} ${node.failureSummary}`)].join(' | '));
      },
      // The themes differ only in their colours.
      theme === 'dark' ? ['color-contrast'] : undefined,
    );
    assert.deepEqual(found, [], theme);
  }
}
