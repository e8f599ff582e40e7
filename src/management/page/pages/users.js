// Users: the list, and one user with permissions, limits, tags and password.
import { login as session, path } from '../lib/api.js';
import { act, actEach, confirm, open } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number, plural } from '../lib/format.js';
import { describeLimits, limitsForm } from '../lib/limits.js';
import { badge, copy, facts, link, section } from '../lib/components.js';
import { base64 } from '../lib/payload.js';
import { permissionsEditor } from '../lib/permissions.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/form.js').Field} Field */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Users', href: '#/users', group: 'Admin', order: 10, tag: 'administrator', key: 'u' }],
  routes: { '#/users': list, '#/users/:name': userPage },
};

/** @type {[string, string][]} */
const TAGS = [
  ['administrator', 'full access to the web UI and the HTTP API'],
  ['monitoring', 'can view all nodes, connections and channels'],
  ['policymaker', 'can manage policies and shovels'],
  ['management', 'can use the web UI in the user’s own virtual hosts'],
  ['impersonator', 'can publish with another user’s user_id'],
];

/** @param {string} name */
const address = (name) => `#/${path`users/${name}`}`;

/** Older brokers return the tags as a comma-separated string. @param {{ tags: string[] | string }} user @returns {string[]} */
const tagsOf = ({ tags }) => (Array.isArray(tags) ? tags : tags.split(',')).filter(Boolean);

/** @param {UserRow} user */
const tagBadges = (user) => tagsOf(user).map((tag) => badge(tag, '', TAGS.find(([known]) => known === tag)?.[1]));

/** @param {UserRow} user */
const hasPassword = (user) => (user.password_hash ? 'yes' : 'no');

/** @param {Page} page */
function list(page) {
  /** @type {Map<string, string[]>} */
  let vhostsByUser = new Map();
  /** @param {UserRow} user */
  const vhosts = (user) => vhostsByUser.get(user.name) ?? [];
  const users = table(page, {
    id: 'users',
    label: 'users',
    key: (/** @type {UserRow} */ user) => user.name,
    columns: [
      { id: 'name', label: 'Name', show: (user) => link(address(user.name), user.name) },
      { id: 'tags', label: 'Tags', value: (user) => tagsOf(user).join(', '), show: tagBadges },
      {
        id: 'vhosts',
        label: 'Can access virtual hosts',
        value: (user) => vhosts(user).join(', '),
        show: (user) => {
          const all = vhosts(user);
          if (all.length === 0) return badge('No access', 'warn', 'Clients cannot connect as this user until you set a permission.');
          return all.length > 5 ? `${all.slice(0, 5).join(', ')} and ${number(all.length - 5)} more` : all.join(', ');
        },
      },
      { id: 'limits', label: 'Limits', value: (user) => describeLimits('user', user.limits), hidden: true },
      { id: 'password', label: 'Has password', value: hasPassword },
    ],
    actions: [{ label: 'Delete', danger: true, run: remove }],
  });

  /** @param {UserRow[]} chosen */
  async function remove(chosen) {
    const names = chosen.map((user) => user.name);
    const text = [
      h('p', names.slice(0, 8).join(', '), names.length > 8 && ` and ${number(names.length - 8)} more`),
      h('p', 'Their connections will be closed. The queues and exchanges that they declared are kept.'),
      names.some((name) => isOwnAccount(page, name)) && h('p', h('strong', 'You are logged in as one of these users.')),
    ];
    const action = `Delete ${plural(names.length, 'user')}`;
    if (!(await confirm({ title: `${action}?`, text, action, type: names.length > 20 ? String(names.length) : undefined }))) return false;
    return actEach(
      names,
      (name) => page.api.delete(path`users/${name}`),
      (count) => `${count} deleted.`,
    );
  }

  const hash = hashForm(page);
  const add = form({
    id: 'add-user',
    submit: 'Add user',
    fields: [
      { name: 'name', label: 'Username', required: true },
      ...credentials([
        ['password', 'Password'],
        ['hash', 'Password hash'],
        ['none', 'No password'],
      ]),
      tagField(''),
    ],
    send: async ({ name, tags, ...secret }) => {
      const existing = await page.api.get(path`users/${name}`).catch((error) => {
        if (error.status !== 404) throw error;
      });
      // A PUT would overwrite the existing user's password.
      if (existing) throw new Error(`User ${name} already exists.`);
      await page.api.put(path`users/${name}`, { tags, ...secretOf(secret) });
      page.refresh();
      return ['User ', link(address(name), name), ' added. Next, set a permission so that clients can connect.'];
    },
  });

  return async () => {
    const [all, permissions] = await Promise.all([page.api.get('users'), page.api.get('permissions')]);
    vhostsByUser = new Map();
    for (const { user, vhost } of permissions) vhostsByUser.set(user, [...(vhostsByUser.get(user) ?? []), vhost]);
    return [
      h('div', { class: 'title' }, h('h1', 'Users')),
      users.show(all),
      section('add-user', 'Add a user', add, { open: false }),
      section('hash', 'Hash a password', hash, { open: false }),
    ];
  };
}

/** Hashes a password in the format of definitions files. @param {Page} page @param {string} password */
async function hashOf(page, password) {
  // Web Crypto is unavailable on pages served without TLS, so the broker computes the hash there.
  if (!globalThis.crypto.subtle) return (await page.api.get(path`auth/hash_password/${password}`)).ok;
  const salt = crypto.getRandomValues(new Uint8Array(4));
  const digest = await crypto.subtle.digest('SHA-256', new Uint8Array([...salt, ...new TextEncoder().encode(password)]));
  return base64(new Uint8Array([...salt, ...new Uint8Array(digest)]));
}

/** @param {Page} page */
const hashForm = (page) =>
  form({
    id: 'hash',
    submit: 'Hash',
    fields: [
      {
        name: 'password',
        label: 'Password',
        kind: 'password',
        required: true,
        hint: 'Computes a hash for use in a definitions file. No user is changed.',
      },
    ],
    send: async ({ password }) => {
      const hash = await hashOf(page, password);
      await open('Password hash', (close) => [
        h('p', h('code', { 'data-testid': 'hash' }, hash)),
        h(
          'div',
          { class: 'buttons' },
          h('button', { onclick: () => act(() => copy(hash), 'Hash copied.') }, 'Copy'),
          h('button', { class: 'primary', onclick: close }, 'Close'),
        ),
      ]);
    },
  });

/** The form fields for a password, a password hash, or no password. @param {[string, string][]} options @returns {Field[]} */
const credentials = (options) => [
  { name: 'login', label: 'Credentials', kind: 'select', options },
  { name: 'password', label: 'Password', kind: 'password', required: true, when: ({ login }) => login === 'password' },
  {
    name: 'again',
    label: 'Confirm password',
    kind: 'password',
    required: true,
    when: ({ login }) => login === 'password',
    check: (again, { password }) => (again === password ? undefined : 'The passwords do not match.'),
  },
  {
    name: 'hash',
    label: 'Password hash',
    required: true,
    when: ({ login }) => login === 'hash',
    hint: 'Base64 of a 4-byte salt followed by SHA-256(salt + password), as in exported definitions.',
  },
];

/** @param {import('../lib/form.js').Values} values */
const secretOf = ({ login, password, hash }) =>
  login === 'password' ? { password } : { password_hash: login === 'hash' ? hash.trim() : '' };

/** The tags field, with a button that toggles each known tag. @param {string} value @returns {Field} */
const tagField = (value) => ({
  name: 'tags',
  label: 'Tags',
  value,
  hint: h(
    'span',
    { class: 'hints' },
    'Access to the web UI and the HTTP API:',
    TAGS.map(([tag, help]) =>
      h('button', { type: 'button', key: tag, title: help, onclick: (/** @type {Event} */ event) => toggle(event, tag) }, tag),
    ),
  ),
});

/** @param {Event} event @param {string} tag */
function toggle(event, tag) {
  const field = /** @type {HTMLElement} */ (event.target).closest('.field');
  const input = /** @type {HTMLInputElement} */ (field?.querySelector('input'));
  const tags = tagsOf({ tags: input.value.replaceAll(' ', '') });
  input.value = (tags.includes(tag) ? tags.filter((entry) => entry !== tag) : [...tags, tag]).join(', ');
  input.dispatchEvent(new Event('input', { bubbles: true }));
}

/** @param {Page} page */
function userPage(page) {
  const { name } = page.params;
  const at = path`users/${name}`;
  const permissions = permissionsEditor(page, { user: name });
  const topics = permissionsEditor(page, { user: name, topics: true });
  /** @type {HTMLElement | undefined} */
  let update;
  /** @type {HTMLElement | undefined} */
  let limit;

  const remove = async () => {
    const open = await page.api.get('connections', { columns: 'user' });
    const count = open.filter((/** @type {ConnectionRow} */ entry) => entry.user === name).length;
    const text = [
      h('p', count > 0 ? [h('strong', plural(count, 'connection')), ' of this user will be closed.'] : 'This user has no connections.'),
      h('p', 'The queues and exchanges that this user declared are kept.'),
      isOwnAccount(page, name) && h('p', h('strong', 'You are logged in as this user.')),
    ];
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: 'Delete user' })) &&
      (await act(() => page.api.delete(at), `User ${name} deleted.`))
    )
      page.go('#/users');
  };

  return async () => {
    const [user, rows, topicRows] = await Promise.all([
      page.api.get(at),
      page.api.get(`${at}/permissions`),
      page.api.get(`${at}/topic-permissions`),
    ]);
    update ??= updateForm(page, user);
    limit ??= limitsForm(page, 'user', name, user.limits);
    return [
      h('p', { class: 'crumbs' }, link('#/users', 'Users')),
      h('div', { class: 'title' }, h('h1', name), tagBadges(user)),
      section(
        'user-details',
        'Details',
        facts([
          ['Tags', tagsOf(user).join(', ') || 'None: this user cannot log in to the web UI'],
          ['Can log in with password', hasPassword(user)],
          ['Limits', describeLimits('user', user.limits) || 'None'],
        ]),
      ),
      section(
        'user-permissions',
        'Permissions',
        [permissions.show(rows), h('p', link(`#/permissions?${new URLSearchParams({ user: name })}`, 'Check this user’s access'))],
        { count: rows.length },
      ),
      section('user-topic-permissions', 'Topic permissions', topics.show(topicRows), {
        count: topicRows.length,
        open: topicRows.length > 0,
      }),
      section('user-limits', 'Limits', limit, { open: false }),
      section('user-update', 'Update this user', update, { open: false }),
      section(
        'user-delete',
        'Delete this user',
        h(
          'div',
          { class: 'buttons' },
          h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete user'),
        ),
        { open: false },
      ),
    ];
  };
}

/** @param {Page} page @param {string} name */
const isOwnAccount = (page, name) => page.user.isInternal && name === page.user.name;

/** @param {Page} page @param {UserRow} user */
const updateForm = (page, user) =>
  form({
    id: 'update-user',
    submit: 'Update user',
    keep: true,
    fields: [
      ...credentials([
        ['', 'Keep unchanged'],
        ['password', 'New password'],
        ['hash', 'New password hash'],
        ['none', 'No password'],
      ]),
      tagField(tagsOf(user).join(', ')),
    ],
    send: async ({ login, tags, ...typed }) => {
      const at = path`users/${user.name}`;
      const now = await page.api.get(at);
      if (
        login === 'none' &&
        now.password_hash &&
        !(await confirm({
          title: 'Remove the password?',
          text: `${user.name} will no longer be able to log in with a password, in the web UI or as a client.`,
          action: 'Remove password',
        }))
      )
        return;
      const secret = login
        ? secretOf({ login, ...typed })
        : { password_hash: now.password_hash, ...(now.hashing_algorithm ? { hashing_algorithm: now.hashing_algorithm } : {}) };
      const change = () => page.api.put(at, { tags, ...secret });
      await (login === 'password' && isOwnAccount(page, user.name) ? session.renew(user.name, typed.password, change) : change());
      page.refresh();
      return `User ${user.name} updated.`;
    },
  });
