// The permissions of all users, and an access check that shows which pattern allows or denies an operation.
import { path } from '../lib/api.js';
import { element, h, render } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { badge, empty, link, section } from '../lib/components.js';
import { pattern } from '../lib/pattern.js';
import { suggestNames } from '../lib/permissions.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Permissions', href: '#/permissions', group: 'Admin', order: 15, tag: 'administrator' }],
  routes: { '#/permissions': permissions },
};

/**
 * @typedef {import('../lib/access.js').Permission} Permission
 *
 * @typedef {object} Operation
 * @property {string} id
 * @property {string} label
 * @property {string} name the label of the first resource
 * @property {Permission[]} needs the permissions required on the first resource
 * @property {string} [other] the label of the second resource
 * @property {Permission} [needsOther]
 * @property {'name' | 'other'} [topic] the resource whose topic permissions apply, checked for the last permission that it requires
 */

/** @type {Operation[]} */
const OPERATIONS = [
  { id: 'all', label: 'All operations', name: 'Queue or exchange', needs: ['configure', 'write', 'read'] },
  { id: 'publish', label: 'Publish', name: 'Exchange', needs: ['write'], topic: 'name' },
  { id: 'consume', label: 'Consume, get or purge', name: 'Queue', needs: ['read'] },
  { id: 'queue', label: 'Declare or delete a queue', name: 'Queue', needs: ['configure'] },
  {
    id: 'dead-letters',
    label: 'Declare a queue with a dead letter exchange',
    name: 'Queue',
    needs: ['configure', 'read'],
    other: 'Dead letter exchange',
    needsOther: 'write',
  },
  {
    id: 'bind',
    label: 'Bind or unbind a queue',
    name: 'Queue',
    needs: ['write'],
    other: 'From exchange',
    needsOther: 'read',
    topic: 'other',
  },
  { id: 'exchange', label: 'Declare or delete an exchange', name: 'Exchange', needs: ['configure'] },
  {
    id: 'alternate',
    label: 'Declare an exchange with an alternate exchange',
    name: 'Exchange',
    needs: ['configure', 'read'],
    other: 'Alternate exchange',
    needsOther: 'write',
  },
  {
    id: 'bind-exchange',
    label: 'Bind or unbind an exchange',
    name: 'To exchange',
    needs: ['write'],
    other: 'From exchange',
    needsOther: 'read',
    topic: 'other',
  },
];

const ANY = OPERATIONS[0].name;
const named = [...new Set(OPERATIONS.flatMap((one) => [one.name, one.other ?? one.name]))];

/** @param {string} id */
const operation = (id) => OPERATIONS.find((one) => one.id === id) ?? OPERATIONS[0];

/**
 * An empty pattern matches only an empty name. Returns null if the browser cannot evaluate the pattern.
 * @param {string} source
 * @param {string} name
 */
const matches = (source, name) => (source === '' ? name === '' : (pattern(source)?.test(name) ?? null));

/** @param {string} text */
const escapeRegex = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');

/** @param {Page} page */
function permissions(page) {
  /** @type {PermissionRow[]} */
  let rows = [];
  /** @type {TopicPermissionRow[]} */
  let topicRows = [];
  /** @type {Set<string>} */
  let users = new Set();
  /** @type {import('../lib/form.js').Values} */
  let typed = {};
  const result = element(h('div', { class: 'notes', role: 'status', 'data-testid': 'verdict' }));
  const showVerdict = () => render(result, verdict());
  /** Suggests names of queues, exchanges or both, depending on the field's label. @param {string} label */
  const suggested = (label) => async (/** @type {string} */ text) => {
    const lists = label === ANY ? ['queues', 'exchanges'] : [/queue/i.test(label) ? 'queues' : 'exchanges'];
    return [...new Set((await Promise.all(lists.map((list) => suggestNames(page, page.within(list))(text)))).flat())];
  };

  function verdict() {
    const { user, vhost, what, key = '' } = typed;
    const { needs, needsOther, topic, ...ends } = operation(what);
    const [name, other] = [typed[ends.name], typed[ends.other ?? '']];
    if (!user || !name || (needsOther && !other)) return h('p', { class: 'hint' }, 'Enter a user and a resource name.');
    if (!users.has(user)) return h('p', { class: 'hint' }, `User ${user} does not exist.`);
    const row = rows.find((one) => one.user === user && one.vhost === vhost);
    if (!row)
      return h(
        'p',
        badge('Denied', 'bad'),
        `${user} has no permissions in ${vhost} and cannot connect to it. `,
        link(`#/${path`users/${user}`}`, 'Set permissions'),
      );
    /** @type {{ permission: string, of: string, by: string, matches: boolean | null }[]} */
    const checks = [
      ...needs.map((permission) => ({ permission, of: name, by: row[permission], matches: matches(row[permission], name) })),
      ...(needsOther ? [{ permission: needsOther, of: other, by: row[needsOther], matches: matches(row[needsOther], other) }] : []),
    ];
    const exchange = topic && (topic === 'name' ? name : other);
    const topics = topicRows.find((one) => one.user === user && one.vhost === vhost && (one.exchange || 'amq.default') === exchange);
    if (topics) {
      const permission = topic === 'name' ? 'write' : 'read';
      const by = topics[permission];
      const filled = by.replaceAll('{username}', escapeRegex(user)).replaceAll('{vhost}', escapeRegex(vhost));
      checks.push({ permission: `topic ${permission}`, of: key || '(no routing key)', by, matches: matches(filled, key) });
    }
    const results = checks.map((check) => check.matches);
    const [word, tone] =
      what === 'all' && results.includes(true) && results.includes(false)
        ? ['Partly allowed', /** @type {const} */ ('warn')]
        : results.includes(false)
          ? ['Denied', /** @type {const} */ ('bad')]
          : results.includes(null)
            ? ['Unknown', /** @type {const} */ ('warn')]
            : ['Allowed', /** @type {const} */ ('good')];
    return [
      h('p', badge(word, tone), link(`#/${path`users/${user}`}`, user), ` in ${vhost}`),
      h(
        'table',
        h(
          'thead',
          h(
            'tr',
            ['Permission', 'Name', 'Regexp', ''].map((title, at) => h('th', { key: at, scope: 'col' }, title)),
          ),
        ),
        h(
          'tbody',
          checks.map((check, at) =>
            h(
              'tr',
              { key: at },
              h('td', check.permission),
              h('td', check.of),
              h('td', h('code', check.by === '' ? '(none)' : check.by)),
              h(
                'td',
                check.matches === null
                  ? 'The browser cannot evaluate this pattern.'
                  : check.matches
                    ? badge('matches', 'good')
                    : badge('does not match', 'bad'),
              ),
            ),
          ),
        ),
      ),
    ];
  }

  const first = page.query.get('user') ?? page.user.name;
  const checker = () =>
    form({
      id: 'check',
      submit: '',
      keep: true,
      fields: [
        { name: 'user', label: 'User', value: first, suggest: suggestNames(page, 'users') },
        {
          name: 'vhost',
          label: 'Virtual host',
          kind: 'select',
          options: page.vhosts,
          value: page.vhost || (rows.find((row) => row.user === first)?.vhost ?? page.vhosts[0]),
        },
        { name: 'what', label: 'Operation', kind: 'select', options: OPERATIONS.map((one) => [one.id, one.label]) },
        ...named.map(
          (name) =>
            /** @type {import('../lib/form.js').Field} */ ({
              name,
              label: name,
              when: ({ what }) => [operation(what).name, operation(what).other].includes(name),
              suggest: suggested(name),
              hint: name === ANY ? 'The resource does not have to exist. Use amq.default for the default exchange.' : undefined,
            }),
        ),
        {
          name: 'key',
          label: 'Routing key',
          when: ({ what }) => Boolean(operation(what).topic),
          hint: 'Checked only if the user has topic permissions for the exchange.',
        },
      ],
      preview: (now) => {
        typed = now;
        showVerdict();
        return result;
      },
      send: async () => {},
    });

  /** @type {HTMLElement | undefined} */
  let check;

  const list = table(page, {
    id: 'permissions',
    label: 'permissions',
    key: (/** @type {PermissionRow} */ row) => JSON.stringify([row.user, row.vhost]),
    columns: [
      { id: 'user', label: 'User', show: (row) => link(`#/${path`users/${row.user}`}`, row.user) },
      { id: 'vhost', label: 'Virtual host', show: (row) => link(`#/${path`vhosts/${row.vhost}`}`, row.vhost) },
      .../** @type {Permission[]} */ (['configure', 'write', 'read']).map((id) => ({
        id,
        label: `${id[0].toUpperCase()}${id.slice(1)} regexp`,
        show: (/** @type {PermissionRow} */ row) => h('code', row[id] === '' ? '(none)' : row[id]),
      })),
    ],
    empty: empty('No permissions are set.', h('p', link('#/users', 'Choose a user to set permissions'))),
  });

  return async () => {
    const [all, topics, known] = await Promise.all([
      page.api.get('permissions'),
      page.api.get('topic-permissions'),
      page.api.get('users', { columns: 'name' }),
    ]);
    [rows, topicRows, users] = [all, topics, new Set(known.map((/** @type {UserRow} */ one) => one.name))];
    check ??= checker();
    showVerdict();
    return [
      h('h1', 'Permissions'),
      section('check', 'Check a user’s access', check),
      list.show(page.vhost ? rows.filter((row) => row.vhost === page.vhost) : rows),
    ];
  };
}
