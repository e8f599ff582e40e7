// The application shell: login, menu, virtual host selector and automatic refresh. One page visit is active at a time.
import { allows, ownPermissions } from './access.js';
import { Api, ApiError, login, path, SESSION_EXPIRED } from './api.js';
import { element, h, render } from './dom.js';
import { form } from './form.js';
import { time } from './format.js';
import { showShortcuts, installShortcuts } from './keys.js';
import { beginLogin, finishLogin, loadLoginOptions, loginOptions, providerLogoutUrl } from './oauth.js';
import { outageBanner } from './outage.js';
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
const banner = element(h('div', { class: 'notice banner', role: 'status', 'data-testid': 'outage-banner' }));
const refreshed = element(h('p', { class: 'refreshed', 'data-testid': 'refreshed' }));
const content = element(h('div', { class: 'page' }));
const top = element(h('header', { class: 'top' }));
const side = element(h('nav', { 'aria-label': 'Pages' }));

/** @type {Nav[]} */
let entries = [];
/** @type {Set<Nav>} */
const available = new Set();
/** @type {{ user: import('./page.js').User, overview: Overview, vhosts: string[], leveret: boolean } | null} */
let session = null;
/** @type {PermissionRow[] | null} */
let permissions = null;
let vhost = recall('vhost', '');
let period = recall('refresh', 5);
let currentVisit = new AbortController();
/** Reloads and renders the current page. @type {() => Promise<void>} */
let refresh = async () => {};
let timer = 0;

/** @param {Nav[]} nav the menu entries of all pages */
export async function start(nav) {
  entries = nav.sort((a, b) => a.order - b.order);
  applyTheme(recall('theme', 'system'));
  main.append(refreshed, banner, notice, content);
  login.onLoggedOut(endSession);
  window.addEventListener('hashchange', () => visit());
  document.addEventListener('visibilitychange', () => !document.hidden && period > 0 && refresh());
  installShortcuts(menu);
  await loadLoginOptions();
  let isNewToken;
  try {
    isNewToken = await finishLogin();
  } catch (error) {
    return showLogin(/** @type {Error} */ (error).message);
  }
  await login.find(() => showLogin());
  await startSession().catch((error) => {
    if (error.status !== 401) showLogin(error.message);
    else if (login.grant()) showRefusedToken(error, isNewToken);
    else showLogin();
  });
}

/** @param {ApiError} error @param {boolean} isNewToken */
function showRefusedToken(error, isNewToken) {
  const logoutUrl = providerLogoutUrl();
  login.forget();
  if (error.kind === 'not_authorised') showLogin(`This account may not use the web UI: ${error.message}.`, logoutUrl);
  else if (isNewToken) showLogin('The broker refused the token of the identity provider. The broker’s log has the reason.', logoutUrl);
  else showLogin(SESSION_EXPIRED);
}

/** Loads the user's identity and starts the session. Throws if the broker rejects the credentials. */
async function startSession() {
  const api = new Api();
  /** @type {Identity} */
  const identity = await api.get('whoami');
  await login.limit(identity.login_session_timeout);
  const [overview, vhosts] = await Promise.all([api.get('overview'), vhostNames(api)]);
  session = {
    user: userOf(identity),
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
const vhostNames = async (api) => (await api.get('vhosts', { columns: 'name' })).map((/** @type {VhostRow} */ one) => one.name);

/** @param {string[]} names */
function setVhosts(names) {
  if (!session) return;
  session.vhosts = names;
  if (vhost && !names.includes(vhost)) vhost = '';
}

/** @param {string} reason */
function endSession(reason) {
  currentVisit.abort();
  clearTimeout(timer);
  login.forget();
  session = null;
  showLogin(reason);
}

function logOut() {
  const logoutUrl = providerLogoutUrl();
  login.end();
  endSession('');
  if (logoutUrl) location.assign(logoutUrl);
}

/**
 * Shows the login page.
 * @param {string} [reason]
 * @param {string} [logoutUrl] lets a refused user choose another account, because the identity provider would reuse the same one
 */
function showLogin(reason, logoutUrl) {
  const { servers, offersPassword, known } = loginOptions;
  const page = element(
    h(
      'main',
      { class: 'login' },
      logo(),
      h('h1', 'Log in'),
      reason && h('p', { class: 'failure', role: 'alert' }, reason),
      servers.map(providerButton),
      logoutUrl && h('a', { href: logoutUrl, 'data-testid': 'provider-logout' }, 'Log out of the identity provider'),
      servers.length > 0 && offersPassword && h('p', { class: 'hint' }, 'Or log in with a password:'),
      offersPassword && passwordForm(),
    ),
  );
  document.title = 'Log in';
  document.querySelectorAll('dialog, .toast').forEach((one) => one.remove());
  document.body.replaceChildren(page);
  /** @type {HTMLElement | null} */ (page.querySelector('button, [name=username]'))?.focus();
  if (!known) loadLoginOptions().then(() => page.isConnected && loginOptions.servers.length > 0 && showLogin(reason, logoutUrl));
}

/** @param {import('./oauth.js').ResourceServer} server */
const providerButton = (server) =>
  h(
    'button',
    { class: 'primary', 'data-testid': 'oauth-login', onclick: () => beginLogin(server).catch((error) => showLogin(error.message)) },
    `Log in with ${server.label ?? server.id}`,
  );

function passwordForm() {
  const fields = /** @type {import('./form.js').Field[]} */ ([
    { name: 'username', label: 'Username', required: true },
    { name: 'password', label: 'Password', kind: 'password' },
  ]);
  const loginForm = form({
    id: 'login',
    fields,
    submit: 'Log in',
    keep: true,
    send: async ({ username, password }) => {
      login.as(username, password);
      try {
        await startSession();
      } catch (error) {
        login.forget();
        const known = error instanceof ApiError && error.status === 401;
        throw known && error.kind === 'not_authorized' ? new Error('Incorrect username or password.') : error;
      }
    },
  });
  loginForm.querySelector('[name=username]')?.setAttribute('autocomplete', 'username');
  loginForm.querySelector('[name=password]')?.setAttribute('autocomplete', 'current-password');
  return loginForm;
}

const logo = () => h('img', { class: 'logo', src: 'icon.svg', alt: '', width: 28, height: 28 });

/** The menu entries that the user can see. */
const menu = () => entries.filter((one) => allowed(one) && (!one.path || available.has(one)));

/** @param {Nav} one */
const allowed = (one) => session !== null && (!one.tag || session.user.can(one.tag)) && (!one.leveret || session.leveret);

/** Checks which menu entries have the API path that they require. @param {Api} api */
function probe(api) {
  available.clear();
  for (const one of entries.filter(allowed)) {
    if (!one.path) continue;
    api
      .maybe(one.path(session?.vhosts[0] ?? '/'))
      .then(
        (response) => response !== null,
        // A path that fails during an outage exists, and its page shows the error.
        (error) => error.status === 0 || error.status >= 500,
      )
      .then((exists) => {
        if (exists) available.add(one);
        drawShell();
      });
  }
}

function drawShell() {
  if (!session) return;
  const { user, overview, vhosts } = session;
  const here = location.hash.split('?')[0] || '#/';
  const visibleEntries = menu();
  const groups = [...new Set([...GROUPS, ...visibleEntries.map((one) => one.group ?? '')])].filter((group) =>
    visibleEntries.some((one) => (one.group ?? '') === group),
  );
  const activeEntry = visibleEntries
    .filter((one) => here === one.href || here.startsWith(`${one.href}/`))
    .sort((a, b) => b.href.length - a.href.length)[0];
  /** @param {(value: string) => void} handler */
  const onSelect = (handler) => (/** @type {Event} */ event) => handler(/** @type {HTMLSelectElement} */ (event.target).value);
  render(
    top,
    h(
      'button',
      {
        class: 'quiet burger',
        'aria-label': 'Menu',
        'aria-expanded': side.classList.contains('open'),
        onclick: () => toggleMenu(!side.classList.contains('open')),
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
            onchange: onSelect((value) => {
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
            onchange: onSelect((value) => {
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
            onchange: onSelect((value) => {
              remember('theme', value);
              applyTheme(value);
            }),
          },
          ['system', 'light', 'dark'].map((one) => h('option', { key: one, value: one }, one[0].toUpperCase() + one.slice(1))),
        ),
      ),
      h(
        'button',
        {
          class: 'quiet',
          'aria-label': 'Keyboard shortcuts',
          title: 'Keyboard shortcuts (?)',
          onclick: () => showShortcuts(visibleEntries),
        },
        '?',
      ),
      h('span', { class: 'user', 'data-testid': 'user', title: user.tags.join(', ') }, user.name),
      h('button', { class: 'quiet', 'data-testid': 'logout', onclick: logOut }, 'Log out'),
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
          visibleEntries
            .filter((one) => (one.group ?? '') === group)
            .map((one) =>
              h(
                'li',
                { key: one.href },
                h(
                  'a',
                  { href: one.href, 'aria-current': one === activeEntry ? 'page' : undefined, onclick: () => toggleMenu(false) },
                  one.label,
                ),
              ),
            ),
        ),
      ),
    ),
    h(
      'p',
      { class: 'version' },
      `${session.leveret ? 'Leveret' : overview.product_name} ` +
        `${overview.leveret_version ?? overview.product_version ?? overview.rabbitmq_version}`,
    ),
  );
}

/** @param {boolean} open whether the menu is open on narrow screens */
function toggleMenu(open) {
  side.classList.toggle('open', open);
  drawShell();
}

/** @param {string} name */
function applyTheme(name) {
  document.documentElement.dataset.theme = name;
}

/** If the request fails, the banner stays as it is, and the page reports its own error. @param {Api} api */
async function updateBanner(api) {
  const summary = await api.maybe('leveret/outage').catch(() => null);
  if (summary) render(banner, outageBanner(summary));
}

/** Shows the page for the current URL. */
async function visit() {
  if (!session) return;
  currentVisit.abort();
  clearTimeout(timer);
  const controller = (currentVisit = new AbortController());
  const api = new Api(controller.signal);
  const { user, overview, vhosts, leveret } = session;
  const found = find(location.hash || '#/');
  drawShell();
  document.querySelectorAll('dialog').forEach((one) => one.close());

  let running = false;
  let redrawPending = false;
  let firstRender = true;
  let lastRefreshed = Date.now();
  /** @type {import('./page.js').View} */
  let view = () => [
    h('h1', 'Page not found'),
    h('p', 'This address does not match any page of the web UI. ', h('a', { href: '#/' }, 'Go to the overview')),
  ];

  const secondary = secondaryRequests(controller.signal, draw);
  const retry = () => h('button', { onclick: () => refresh(), 'data-testid': 'retry' }, 'Retry now');
  render(refreshed, 'Loading…');
  refresh = () => {
    secondary.expire();
    if (leveret) updateBanner(api);
    return draw();
  };

  /** @returns {Promise<void>} */
  async function draw() {
    if (controller.signal.aborted) return;
    if (running) {
      redrawPending = true;
      return;
    }
    running = true;
    clearTimeout(timer);
    try {
      secondary.begin();
      const shown = await view();
      if (controller.signal.aborted) return;
      // The key prevents the reuse of elements from the previous page.
      render(content, h('div', { key: visitId }, shown));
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
      lastRefreshed = Date.now();
      render(refreshed, `Refreshed ${time(lastRefreshed)}`, pending.length > 0 && ` · still loading ${pending.join(', ')}`);
      if (firstRender) onFirstRender();
      firstRender = false;
    } catch (error) {
      if (controller.signal.aborted) return;
      showError(error);
    } finally {
      running = false;
    }
    if (redrawPending) {
      redrawPending = false;
      return draw();
    }
    if (period > 0) timer = setTimeout(() => !document.hidden && refresh(), period * 1000);
  }

  /** @param {any} error */
  function showError(error) {
    if (!(error instanceof ApiError)) console.error(error);
    const gone = error.status === 404;
    const denied = error.status === 401 || error.status === 403;
    const text = gone ? 'This object does not exist. It may have been deleted.' : error.message;
    const staleNote = !firstRender && !gone && `The data below is from ${time(lastRefreshed)}.`;
    if (firstRender) {
      render(content, h('div', { key: visitId }, h('h1', gone ? 'Not found' : denied ? 'Access denied' : 'Could not load this page')));
      render(refreshed);
    }
    const next = denied
      ? ' Ask an administrator for the tag or permission that this page needs.'
      : period > 0 && !gone && ' Retrying automatically.';
    render(notice, h('p', h('strong', text), ' ', staleNote, next), retry());
  }

  const visitId = (visitCount += 1);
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
      leaving: controller.signal,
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
    .then(drawShell, () => {});
  const latest = await ownPermissions(api, user, leveret).catch(() => permissions);
  if (controller.signal.aborted || JSON.stringify(latest) === JSON.stringify(permissions)) return;
  permissions = latest;
  draw();
}

let visitCount = 0;

/** Runs after the first render of a visit. Sets the document title, and moves the focus for screen readers. */
function onFirstRender() {
  const title = main.querySelector('h1');
  document.title = [title?.textContent, session?.overview.cluster_name].filter(Boolean).join(' · ');
  window.scrollTo(0, 0);
  if (visitCount > 1) main.focus({ preventScroll: true });
}
