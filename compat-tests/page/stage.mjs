// What the tests of all pages share: a browser, a reader who is logged in, the API, names that are nobody else's.
//
//     PAGE_URL=http://127.0.0.1:15672/ PAGE_USER=guest PAGE_PASSWORD=guest npm test
//
// CHROMIUM names the browser where none of `NAMES` is on PATH. A test waits for conditions, never for times, deletes what it makes,
// and fails on any error in the browser's console: also on what the Content-Security-Policy refuses.
//
// What makes a test sound on a machine that is busy with others:
// - What the page says for some seconds only is waited for by `said`; a fact of the broker by `until`.
// - A button that the next refresh may take away is not clicked: `refresh: 0` keeps the page as it is.
// - After an action on selected rows, its button goes when all is done; only then the next rows are selected.
// - A page may ask once more for what it has just deleted: `expected: ['404']`.
// - What is found by a figure of the machine (its cores, its limits) may be there twice: `.first()`. Names have digits too: a number is
//   looked for by `exact`.
// - Nobody tries a wrong password again and again: the broker would refuse everybody at this address.
// - Another view of the same page is waited for by `turned`.
// - Before it is counted what is there, something is waited for that was not there before.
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
/** What is not there by then never comes, ms: a busy machine is slow. PAGE_LIMIT sets another. */
const LIMIT = Number(process.env.PAGE_LIMIT ?? 300_000);
/** The same browser without windows is the first: it needs half the time. */
const NAMES = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome'];
const WINDOW = { viewport: { width: 1280, height: 900 }, reducedMotion: 'reduce' };
let count = 0;
let browser;
/** The tab of most tests, and whether one is in it. */
let common;
let taken = false;
/** The channel on which messages are published. */
let sender;

after(async () => {
  await browser?.close();
  await (await sender)?.connection.close();
});

/** What tests still have to do at their end. */
const ends = new WeakMap();

/** Does this when the test is over, the last first: the browser leaves before what it looks at is deleted. */
export function later(t, what) {
  if (!ends.has(t)) {
    ends.set(t, []);
    t.after(async () => {
      const failures = [];
      for (const one of ends.get(t).reverse()) await (async () => one())().catch((error) => failures.push(error));
      if (failures.length > 0) throw failures[0];
    });
  }
  ends.get(t).push(what);
}

/** A name that no other test uses. */
export const unique = (about) => `page.${process.pid}.${(count += 1)}.${about}`;

/** path`queues/${vhost}/${name}` */
export const path = (texts, ...parts) => String.raw({ raw: texts }, ...parts.map(encodeURIComponent));

function executable() {
  if (process.env.CHROMIUM) return process.env.CHROMIUM;
  for (const name of NAMES) {
    for (const folder of (process.env.PATH ?? '').split(delimiter)) {
      try {
        accessSync(join(folder, name), constants.X_OK);
        return join(folder, name);
      } catch {
        // Not here.
      }
    }
  }
  throw new Error(`none of ${NAMES.join(', ')} is on PATH; CHROMIUM may name one`);
}

/** Asks the API; null for 404. */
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

/** Whether paths below `api/leveret/` may be there. */
export const isLeveret = async () => /Leveret/i.test((await api('GET', 'overview')).erlang_full_version);

/** A queue that is deleted with the test, with so many messages. */
export async function queue(t, about = 'queue', { messages = 0, ...options } = {}) {
  const name = unique(about);
  await api('PUT', path`queues/${'/'}/${name}`, { durable: true, ...options });
  later(t, () => api('DELETE', path`queues/${'/'}/${name}`));
  const all = Array.from({ length: messages }, (_, at) => JSON.stringify({ at: at + 1 }));
  await Promise.all(all.map((payload) => publish(name, payload, { content_type: 'application/json' })));
  return name;
}

async function connected(name, user) {
  const { listeners } = await api('GET', 'overview');
  const { port } = listeners.find(({ protocol }) => protocol === 'amqp');
  const connection = await amqp.connect(
    { hostname: new URL(url).hostname, port, username: user.name, password: user.password },
    { clientProperties: { connection_name: name } },
  );
  connection.on('error', () => {});
  return connection;
}

/**
 * Sends a message to a queue, and waits until the broker has it. Many at once keep their order and cost one write. Properties have the
 * API's names.
 */
export async function publish(name, payload, properties = {}) {
  const channel = await (sender ??= connected('page tests', credentials).then((connection) => connection.createConfirmChannel()));
  const options = Object.entries({ delivery_mode: 2, ...properties }).map(([key, value]) => [
    key.replace(/_(.)/g, (_, letter) => letter.toUpperCase()),
    value,
  ]);
  await new Promise((resolve, reject) =>
    channel.sendToQueue(name, Buffer.from(payload), Object.fromEntries(options), (error) => (error ? reject(error) : resolve())),
  );
}

/** A client with a connection of this name, closed with the test. */
export async function client(t, name, user = credentials) {
  const connection = await connected(name, user);
  later(t, () => connection.close().catch(() => {}));
  return connection;
}

/** A user with these tags and all permissions in `/`, deleted with the test. */
export async function user(t, tags) {
  const made = { name: unique('user'), password: unique('secret') };
  await api('PUT', path`users/${made.name}`, { password: made.password, tags });
  later(t, () => api('DELETE', path`users/${made.name}`));
  await api('PUT', path`permissions/${'/'}/${made.name}`, { configure: '.*', write: '.*', read: '.*' });
  return made;
}

/** Waits until something is true of the broker. */
export async function until(what, told = what.toString()) {
  for (const end = Date.now() + LIMIT; Date.now() < end;) {
    if (await what()) return;
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  assert.fail(`never came true: ${told}`);
}

async function launched() {
  return chromium.launch({
    executablePath: executable(),
    timeout: LIMIT,
    args: [
      '--disable-gpu',
      // A machine that stands still for a while is no reason to give up.
      '--disable-gpu-watchdog',
      '--disable-quic',
      '--no-first-run',
      '--disable-background-networking',
      '--disable-component-update',
      '--disable-sync',
      // Each process costs as much as a test.
      '--process-per-site',
      ...(process.getuid?.() === 0 ? ['--no-sandbox'] : []),
    ],
  });
}

/** Where a tab waits: nothing goes on there, and what the reader keeps for this address can be reached. */
const rest = (base) => new URL('icon.svg', base).href;

/** A tab of a new window. */
async function opened(options) {
  const context = await browser.newContext({ ...WINDOW, ...options });
  context.setDefaultTimeout(LIMIT);
  // What is said for some seconds only is kept for `said`.
  await context.addInitScript(() => {
    globalThis.told = [];
    const watch = new MutationObserver((changes) => {
      for (const node of changes.flatMap((change) => [...change.addedNodes]))
        if (node.dataset?.testid === 'toast-good') globalThis.told.push(node.textContent);
    });
    watch.observe(document, { childList: true, subtree: true });
  });
  return context.newPage();
}

/** Waits until the page has said this since it was loaded, be it only for some seconds. */
export const said = (page, text) => page.waitForFunction((part) => globalThis.told.some((one) => one.includes(part)), text);

/**
 * Does what leads to another view, and waits until it is there. Until then the one before can be seen and clicked, so this is for views
 * that look alike: the same page of another virtual host, or with another search.
 */
export async function turned(page, what) {
  const before = await page.locator('.page > div').elementHandle();
  await what();
  await page.waitForFunction((view) => !view.isConnected, before);
}

/** Leaves the tab to the next test, as it was. */
async function left(page) {
  const [, ...tabs] = page.context().pages();
  await Promise.all(tabs.map((tab) => tab.close()));
  await page.goto(rest(url));
  await page.unrouteAll({ behavior: 'ignoreErrors' });
}

/**
 * A reader of the page who is logged in, at this address; `as: null` is one who is not. `expected` are parts of console errors that
 * belong to the test: a browser reports each refused request as one. Any further option is one of a browser's context.
 *
 * The tab is handed on to the next test. A test that leaves more in it than addresses and routes, as another size or a script, takes a
 * window of its own by naming any such option.
 */
export async function visit(t, address = '#/', { as = credentials, expected = [], refresh = 5, base = url, ...options } = {}) {
  // One that crashed takes only its own test with it.
  if (!browser?.isConnected()) [browser, common, taken] = [await launched(), undefined, false];
  const own = Object.keys(options).length > 0 || base !== url || taken;
  const page = own ? await opened(options) : (common ??= await opened());
  if (!own) taken = true;
  const errors = [];
  const note = (text) => !expected.some((part) => text.includes(part)) && errors.push(text);
  const heard = (message) => {
    const from = message.location().url;
    // Pages may ask for what an older broker, or a RabbitMQ, has not; the browser itself asks for an icon where none is named.
    const asked = (from.includes('/api/leveret/') || from.endsWith('/favicon.ico')) && message.text().includes('404');
    if (message.type() === 'error' && !asked) note(`${message.text()} ${from}`);
  };
  const failed = (error) => note(String(error.stack));
  page.on('console', heard).on('pageerror', failed);
  later(t, async () => {
    if (!browser.isConnected()) return;
    if (own) {
      await page.unrouteAll({ behavior: 'ignoreErrors' });
      await page.context().close();
    } else {
      await left(page);
      page.off('console', heard).off('pageerror', failed);
      taken = false;
    }
    assert.deepEqual(errors, [], 'errors in the console');
  });
  const authorization = as && `Basic ${Buffer.from(`${as.name}:${as.password}`).toString('base64')}`;
  const login = [`leveret.login ${new URL(base).pathname}`, authorization];
  if (page.url() !== rest(base)) await page.goto(rest(base));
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

/** Fails on what keeps people with a screen reader or weak eyes out, in both themes. */
export async function accessible(page) {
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
      // Only colours differ between the two.
      theme === 'dark' ? ['color-contrast'] : undefined,
    );
    assert.deepEqual(found, [], theme);
  }
}
