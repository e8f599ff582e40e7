// The application shell: login, menu, virtual host selector and automatic refresh. One page visit is active at a time.
import { allows, ownPermissions } from './access.js';
import { Api, ApiError, login, path } from './api.js';
import { element, h, render } from './dom.js';
import { form } from './form.js';
import { time } from './format.js';
import { help, listen } from './keys.js';
import { userOf } from './page.js';
import { find } from './router.js';
import { secondaryRequests } from './secondary.js';
import { recall, remember } from './store.js';

/** @typedef {import('./page.js').Nav} Nav */

const GROUPS = ['', 'Messages', 'Cluster', 'Admin'];
const PERIODS = [
  [5, 'Every 5 s'],
  [10, 'Every 10 s'],
  [30, 'Every 30 s'],
  [0, 'Off'],
];
const main = element(h('main', { id: 'main', tabindex: -1 }));
const notice = element(h('div', { class: 'notice', role: 'alert', 'data-testid': 'notice' }));
const refreshed = element(h('p', { class: 'refreshed', 'data-testid': 'refreshed' }));
const content = element(h('div', { class: 'page' }));
const top = element(h('header', { class: 'top' }));
const side = element(h('nav', { 'aria-label': 'Pages' }));

/** @type {Nav[]} */
let entries = [];
/** @type {Set<Nav>} */
const there = new Set();
/** @type {{ user: import('./page.js').User, overview: any, vhosts: string[], leveret: boolean } | null} */
let session = null;
/** @type {any[] | null} */
let permissions = null;
let vhost = recall('vhost', '');
let period = recall('refresh', 5);
let leaving = new AbortController();
/** Reloads and renders the current page. @type {() => Promise<void>} */
let refresh = async () => {};
let timer = 0;

/** @param {Nav[]} nav the menu entries of all pages */
export async function start(nav) {
  entries = nav.sort((a, b) => a.order - b.order);
  theme(recall('theme', 'system'));
  main.append(refreshed, notice, content);
  login.onRefused(leave);
  window.addEventListener('hashchange', () => visit());
  document.addEventListener('visibilitychange', () => !document.hidden && period > 0 && refresh());
  listen(menu);
  await login.find(() => welcome());
  await enter().catch((error) => welcome(error.status === 401 ? '' : error.message));
}

/** Loads the user's identity and starts the session. Throws if the broker rejects the credentials. */
async function enter() {
  const api = new Api();
  const who = await api.get('whoami');
  const [overview, vhosts] = await Promise.all([api.get('overview'), vhostNames(api)]);
  session = {
    user: userOf(who),
    overview,
    vhosts: [],
    leveret: /Leveret/i.test(`${overview.product_name} ${overview.erlang_full_version}`),
  };
  setVhosts(vhosts);
  permissions = await ownPermissions(api, session.user, session.leveret).catch(() => null);
  document.body.replaceChildren(element(h('a', { class: 'skip', href: '#main', onclick: skip }, 'Skip to content')), top, side, main);
  probe(api);
  visit();
}

/** @param {Event} event The URL fragment holds the route, so the skip link cannot use it as its target. */
function skip(event) {
  event.preventDefault();
  main.focus();
}

/** @param {Api} api @returns {Promise<string[]>} */
const vhostNames = async (api) => (await api.get('vhosts', { columns: 'name' })).map((/** @type {any} */ one) => one.name);

/** @param {string[]} names */
function setVhosts(names) {
  if (!session) return;
  session.vhosts = names;
  if (vhost && !names.includes(vhost)) vhost = '';
}

/** @param {string} why */
function leave(why) {
  leaving.abort();
  clearTimeout(timer);
  login.forget();
  session = null;
  welcome(why);
}

/** Shows the login form. @param {string} [why] */
function welcome(why) {
  const fields = /** @type {import('./form.js').Field[]} */ ([
    { name: 'username', label: 'Username', required: true },
    { name: 'password', label: 'Password', kind: 'password' },
  ]);
  const enterForm = form({
    id: 'login',
    fields,
    submit: 'Log in',
    keep: true,
    send: async ({ username, password }) => {
      login.as(username, password);
      try {
        await enter();
      } catch (error) {
        login.forget();
        const known = error instanceof ApiError && error.status === 401;
        throw known && error.kind === 'not_authorized' ? new Error('Incorrect username or password.') : error;
      }
    },
  });
  enterForm.querySelector('[name=username]')?.setAttribute('autocomplete', 'username');
  enterForm.querySelector('[name=password]')?.setAttribute('autocomplete', 'current-password');
  document.title = 'Log in';
  document.querySelectorAll('dialog, .toast').forEach((one) => one.remove());
  document.body.replaceChildren(
    element(h('main', { class: 'login' }, logo(), h('h1', 'Log in'), why && h('p', { class: 'failure', role: 'alert' }, why), enterForm)),
  );
  /** @type {HTMLElement | null} */ (enterForm.querySelector('[name=username]'))?.focus();
}

const logo = () => h('img', { class: 'logo', src: 'icon.svg', alt: '', width: 28, height: 28 });

/** The menu entries that the user can see. */
const menu = () => entries.filter((one) => allowed(one) && (!one.path || there.has(one)));

/** @param {Nav} one */
const allowed = (one) => session !== null && (!one.tag || session.user.can(one.tag)) && (!one.leveret || session.leveret);

/** Checks which menu entries have the API path that they require. @param {Api} api */
function probe(api) {
  there.clear();
  for (const one of entries.filter(allowed)) {
    if (!one.path) continue;
    api
      .maybe(one.path(session?.vhosts[0] ?? '/'))
      .then(
        (answer) => answer !== null,
        // A path that fails during an outage exists, and its page shows the error.
        (error) => error.status === 0 || error.status >= 500,
      )
      .then((exists) => {
        if (exists) there.add(one);
        frame();
      });
  }
}

function frame() {
  if (!session) return;
  const { user, overview, vhosts } = session;
  const here = location.hash.split('?')[0] || '#/';
  const seen = menu();
  const groups = [...new Set([...GROUPS, ...seen.map((one) => one.group ?? '')])].filter((group) =>
    seen.some((one) => (one.group ?? '') === group),
  );
  const best = seen.filter((one) => here === one.href || here.startsWith(`${one.href}/`)).sort((a, b) => b.href.length - a.href.length)[0];
  /** @param {(value: string) => void} then */
  const chosen = (then) => (/** @type {Event} */ event) => then(/** @type {HTMLSelectElement} */ (event.target).value);
  render(
    top,
    h(
      'button',
      {
        class: 'quiet burger',
        'aria-label': 'Menu',
        'aria-expanded': side.classList.contains('open'),
        onclick: () => fold(!side.classList.contains('open')),
      },
      '☰',
    ),
    h('a', { class: 'brand', href: '#/' }, logo(), h('span', { 'data-testid': 'cluster-name' }, overview.cluster_name)),
    h(
      'div',
      { class: 'choices' },
      h(
        'label',
        h('span', 'Virtual host'),
        h(
          'select',
          {
            'data-testid': 'vhost',
            value: vhost,
            onchange: chosen((value) => {
              remember('vhost', (vhost = value));
              visit();
            }),
          },
          h('option', { value: '', key: '' }, 'All'),
          vhosts.map((name) => h('option', { key: `/${name}`, value: name }, name)),
        ),
      ),
      h(
        'label',
        h('span', 'Refresh'),
        h(
          'select',
          {
            'data-testid': 'refresh',
            value: period,
            onchange: chosen((value) => {
              remember('refresh', (period = Number(value)));
              refresh();
            }),
          },
          PERIODS.map(([seconds, label]) => h('option', { key: seconds, value: seconds }, label)),
        ),
      ),
      h(
        'label',
        h('span', 'Theme'),
        h(
          'select',
          {
            'data-testid': 'theme',
            value: recall('theme', 'system'),
            onchange: chosen((value) => {
              remember('theme', value);
              theme(value);
            }),
          },
          ['system', 'light', 'dark'].map((one) => h('option', { key: one, value: one }, one[0].toUpperCase() + one.slice(1))),
        ),
      ),
      h('button', { class: 'quiet', 'aria-label': 'Keyboard shortcuts', title: 'Keyboard shortcuts (?)', onclick: () => help(seen) }, '?'),
      h('span', { class: 'user', 'data-testid': 'user', title: user.tags.join(', ') }, user.name),
      h(
        'button',
        {
          class: 'quiet',
          'data-testid': 'logout',
          onclick: () => {
            login.end();
            leave('');
          },
        },
        'Log out',
      ),
    ),
  );
  render(
    side,
    groups.map((group) =>
      h(
        'div',
        { key: group },
        group && h('h2', group),
        h(
          'ul',
          seen
            .filter((one) => (one.group ?? '') === group)
            .map((one) =>
              h(
                'li',
                { key: one.href },
                h('a', { href: one.href, 'aria-current': one === best ? 'page' : undefined, onclick: () => fold(false) }, one.label),
              ),
            ),
        ),
      ),
    ),
    h(
      'p',
      { class: 'version' },
      `${session.leveret ? 'Leveret' : overview.product_name} ${overview.product_version ?? overview.rabbitmq_version}`,
    ),
  );
}

/** @param {boolean} open whether the menu is open on narrow screens */
function fold(open) {
  side.classList.toggle('open', open);
  frame();
}

/** @param {string} name */
function theme(name) {
  document.documentElement.dataset.theme = name;
}

/** Shows the page for the current URL. */
async function visit() {
  if (!session) return;
  leaving.abort();
  clearTimeout(timer);
  const mine = (leaving = new AbortController());
  const api = new Api(mine.signal);
  const { user, overview, vhosts, leveret } = session;
  const found = find(location.hash || '#/');
  frame();
  document.querySelectorAll('dialog').forEach((one) => one.close());

  let running = false;
  let again = false;
  let fresh = true;
  let answered = Date.now();
  /** @type {import('./page.js').View} */
  let view = () => [
    h('h1', 'Page not found'),
    h('p', 'This address does not match any page of the management UI. ', h('a', { href: '#/' }, 'Go to the overview')),
  ];

  const secondary = secondaryRequests(mine.signal, draw);
  const retry = () => h('button', { onclick: () => refresh(), 'data-testid': 'retry' }, 'Retry now');
  render(refreshed, 'Loading…');
  refresh = () => {
    secondary.expire();
    return draw();
  };

  /** @returns {Promise<void>} */
  async function draw() {
    if (mine.signal.aborted) return;
    if (running) {
      again = true;
      return;
    }
    running = true;
    clearTimeout(timer);
    try {
      secondary.begin();
      const shown = await view();
      if (mine.signal.aborted) return;
      // The key prevents the reuse of elements from the previous page.
      render(content, h('div', { key: visits }, shown));
      const [failures, pending] = [secondary.failures(), secondary.pending()];
      render(
        notice,
        failures.length > 0 && [
          h(
            'div',
            failures.map((text) => h('p', text)),
          ),
          retry(),
        ],
      );
      answered = Date.now();
      render(refreshed, `Refreshed ${time(answered)}`, pending.length > 0 && ` · still loading ${pending.join(', ')}`);
      if (fresh) arrived();
      fresh = false;
    } catch (error) {
      if (mine.signal.aborted) return;
      failed(error);
    } finally {
      running = false;
    }
    if (again) {
      again = false;
      return draw();
    }
    if (period > 0) timer = setTimeout(() => !document.hidden && refresh(), period * 1000);
  }

  /** @param {any} error */
  function failed(error) {
    if (!(error instanceof ApiError)) console.error(error);
    const gone = error.status === 404;
    const denied = error.status === 401 || error.status === 403;
    const text = gone ? 'This object does not exist. It may have been deleted.' : error.message;
    const kept = !fresh && !gone && `The data below is from ${time(answered)}.`;
    if (fresh) {
      render(content, h('div', { key: visits }, h('h1', gone ? 'Not found' : denied ? 'Access denied' : 'Could not load this page')));
      render(refreshed);
    }
    const next = denied
      ? ' Ask an administrator for the tag or permission that this page needs.'
      : period > 0 && !gone && ' Retrying automatically.';
    render(notice, h('p', h('strong', text), ' ', kept, next), retry());
  }

  const visits = (visited += 1);
  if (found) {
    view = found.visit({
      params: found.params,
      query: found.query,
      api,
      user,
      vhost,
      vhosts,
      leveret,
      overview,
      leaving: mine.signal,
      secondary: secondary.read,
      may: (permission, where, name) => allows(permissions, permission, where, name),
      within: (list) => (vhost ? `${list}/${path`${vhost}`}` : list),
      refresh: () => refresh(),
      go: (address) => {
        location.hash = address;
      },
    });
  }
  await refresh();
  vhostNames(api)
    .then(setVhosts)
    .then(frame, () => {});
  const latest = await ownPermissions(api, user, leveret).catch(() => permissions);
  if (mine.signal.aborted || JSON.stringify(latest) === JSON.stringify(permissions)) return;
  permissions = latest;
  draw();
}

let visited = 0;

/** Runs after the first render of a visit. Sets the document title, and moves the focus for screen readers. */
function arrived() {
  const title = main.querySelector('h1');
  document.title = [title?.textContent, session?.overview.cluster_name].filter(Boolean).join(' · ');
  window.scrollTo(0, 0);
  if (visited > 1) main.focus({ preventScroll: true });
}
