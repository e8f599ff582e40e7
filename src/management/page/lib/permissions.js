// The permissions or topic permissions of one user in all virtual hosts, or of all users in one virtual host.
import { path } from './api.js';
import { act, confirm, open } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { empty, link } from './components.js';
import { table } from './table.js';

/** @typedef {import('./form.js').Field} Field */
/** @typedef {(PermissionRow | TopicPermissionRow) & { configure?: string, exchange?: string }} Row */

/** @type {[import('./access.js').Permission, string, string][]} */
const PATTERNS = [
  ['configure', 'Configure regexp', 'Queues and exchanges that the user can declare and delete.'],
  ['write', 'Write regexp', 'Exchanges that the user can publish to, and queues that the user can bind.'],
  ['read', 'Read regexp', 'Queues that the user can consume from and purge, and exchanges that the user can bind to.'],
];
/** @type {[import('./access.js').Permission, string, string][]} */
const TOPIC_PATTERNS = [
  ['write', 'Write regexp', 'Routing keys that the user can publish with.'],
  ['read', 'Read regexp', 'Routing keys that the user can bind with.'],
];

/**
 * Builds a `suggest` function, which returns the names in an API list that contain the typed text.
 * @param {import('./page.js').Page} page
 * @param {string} list
 */
export const suggestNames = (page, list) => async (/** @type {string} */ text) => {
  const found = await page.api.get(list, { page: 1, page_size: 20, name: text, columns: 'name' });
  return found.items.map((/** @type {QueueRow | ExchangeRow} */ one) => one.name).filter(Boolean);
};

/**
 * Create it once per visit. `show` takes the API's list of permissions.
 * @param {import('./page.js').Page} page
 * @param {{ user?: string, vhost?: string, topics?: boolean }} target the user or virtual host that the page shows
 */
export function permissionsEditor(page, { user, vhost, topics = false }) {
  const kind = topics ? 'topic-permissions' : 'permissions';
  const patterns = topics ? TOPIC_PATTERNS : PATTERNS;
  const label = topics ? 'topic permission' : 'permission';

  /**
   * The form that adds or edits one permission. It omits the fields that the page or the row already determines.
   * @param {Row} [row]
   * @param {() => void} [done]
   */
  const edit = (row, done) =>
    form({
      id: `${row ? 'edit' : 'set'}-${kind}`,
      cancel: done,
      submit: row ? 'Save' : `Set ${label}`,
      fields: [
        ...(user !== undefined || row
          ? []
          : [/** @type {Field} */ ({ name: 'user', label: 'User', required: true, suggest: suggestNames(page, 'users') })]),
        ...(vhost !== undefined || row
          ? []
          : [
              /** @type {Field} */ ({
                name: 'vhost',
                label: 'Virtual host',
                kind: 'select',
                options: page.vhosts,
                value: page.vhost || page.vhosts[0],
              }),
            ]),
        ...(topics && !row
          ? [
              /** @type {Field} */ ({
                name: 'exchange',
                label: 'Exchange',
                required: true,
                suggest: suggestNames(page, vhost === undefined ? 'exchanges' : path`exchanges/${vhost}`),
              }),
            ]
          : []),
        ...patterns.map(([name, label, hint]) => /** @type {Field} */ ({ name, label, hint, value: row ? row[name] : '.*' })),
      ],
      send: async (values) => {
        const { user: username, vhost: virtualHost, ...rest } = /** @type {Row} */ ({ user, vhost, ...row, ...values });
        await page.api.put(path`${kind}/${virtualHost}/${username}`, rest);
        done?.();
        page.refresh();
        return `Saved the ${label} of ${username} in ${virtualHost}.`;
      },
    });

  /** @param {Row} row */
  const clear = async (row) => {
    const text = topics
      ? `${row.user} will be able to use any routing key of ${row.exchange || 'the default exchange'} in ${row.vhost}.`
      : `${row.user} will no longer be able to connect to ${row.vhost}.`;
    if (!(await confirm({ title: `Clear ${label}?`, text, action: `Clear ${label}` }))) return;
    const one = path`${kind}/${row.vhost}/${row.user}`;
    await act(() => page.api.delete(topics ? `${one}/${encodeURIComponent(row.exchange || 'amq.default')}` : one), 'Permission cleared.');
    page.refresh();
  };

  const list = table(page, {
    id: `${kind}-${user === undefined ? 'vhost' : 'user'}`,
    label: `${label}s`,
    search: user === undefined,
    key: (/** @type {Row} */ row) => JSON.stringify([row.user, row.vhost, row.exchange]),
    columns: [
      user === undefined
        ? { id: 'user', label: 'User', show: (row) => link(`#/${path`users/${row.user}`}`, row.user) }
        : { id: 'vhost', label: 'Virtual host', show: (row) => link(`#/${path`vhosts/${row.vhost}`}`, row.vhost) },
      ...(topics ? [{ id: 'exchange', label: 'Exchange', show: (/** @type {Row} */ row) => row.exchange || '(AMQP default)' }] : []),
      ...patterns.map(([id, label]) => ({ id, label, show: (/** @type {Row} */ row) => h('code', row[id] === '' ? '(none)' : row[id]) })),
      {
        id: 'change',
        label: '',
        fixed: false,
        value: () => '',
        title: 'Actions',
        show: (row) =>
          h(
            'span',
            { class: 'buttons' },
            h(
              'button',
              {
                'data-testid': `edit-${kind}`,
                onclick: () => open(`${row.user} in ${row.vhost}${row.exchange ? `, ${row.exchange}` : ''}`, (close) => edit(row, close)),
              },
              'Edit',
            ),
            h('button', { 'data-testid': `clear-${kind}`, onclick: () => clear(row) }, 'Clear'),
          ),
      },
    ],
    empty: topics
      ? empty('No topic permissions. All routing keys are allowed.')
      : empty(
          user === undefined ? 'No user has access to this virtual host.' : 'This user has no access to any virtual host.',
          h('p', { class: 'hint' }, 'Set a permission below.'),
        ),
  });
  const add = edit();
  /** @param {Row[]} rows */
  const show = (rows) => [
    list.show(rows),
    h('details', { class: 'more', 'data-testid': `add-${kind}`, open: !topics && rows.length === 0 }, h('summary', `Set ${label}`), add),
  ];
  return { show };
}
