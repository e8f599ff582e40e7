// The limits of all virtual hosts and users.
import { path } from '../lib/api.js';
import { act, confirm, open } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { number } from '../lib/format.js';
import { LIMITS, describeLimits, limitsForm } from '../lib/limits.js';
import { empty, link, section } from '../lib/components.js';
import { suggestNames } from '../lib/permissions.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/limits.js').Kind} Kind */
/** @typedef {LimitRow & Record<Kind, string>} Row Only the field that the list's kind names is present. */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Limits', href: '#/limits', group: 'Admin', order: 40 }],
  routes: { '#/limits': limitsPage },
};

/** @param {Page} page */
function limitsPage(page) {
  const admin = page.user.can('administrator');
  const vhosts = limitSection(page, 'vhost', 'Virtual host');
  const users = limitSection(page, 'user', 'User');
  return async () => {
    const [ofVhosts, ofUsers] = await Promise.all([page.api.get(page.within('vhost-limits')), admin ? page.api.get('user-limits') : []]);
    return [
      h('h1', 'Limits'),
      section('limits-vhost', 'Virtual host limits', vhosts(ofVhosts), { count: ofVhosts.length }),
      admin && section('limits-user', 'User limits', users(ofUsers), { count: ofUsers.length }),
    ];
  };
}

/** The table and form for either virtual host limits or user limits. @param {Page} page @param {Kind} kind @param {string} label */
function limitSection(page, kind, label) {
  const admin = page.user.can('administrator');
  const noun = kind === 'vhost' ? 'virtual host' : 'user';
  /** @param {Row} row */
  const clear = async (row) => {
    const text = `These limits will be removed from ${row[kind]}: ${describeLimits(kind, row.value)}.`;
    if (!(await confirm({ title: `Clear the limits of ${row[kind]}?`, text, action: 'Clear limits' }))) return;
    await act(async () => {
      for (const key of Object.keys(row.value)) await page.api.delete(path`${`${kind}-limits`}/${row[kind]}/${key}`);
    }, 'Limits cleared.');
    page.refresh();
  };
  const list = table(page, {
    id: `${kind}-limits`,
    label: `${noun}s`,
    search: false,
    key: (/** @type {Row} */ row) => row[kind],
    columns: [
      { id: kind, label, show: (row) => (admin ? link(`#/${path`${`${kind}s`}/${row[kind]}`}`, row[kind]) : row[kind]) },
      ...LIMITS[kind].map(([key, title]) => ({
        id: `value.${key}`,
        label: title,
        number: true,
        format: (/** @type {number} */ value) => (value >= 0 ? number(value) : 'none'),
      })),
      ...(admin
        ? [
            {
              id: 'change',
              label: '',
              title: 'Actions',
              fixed: false,
              value: () => '',
              show: (/** @type {Row} */ row) =>
                h(
                  'span',
                  { class: 'buttons' },
                  h(
                    'button',
                    { onclick: () => open(`Limits of ${row[kind]}`, (close) => limitsForm(page, kind, row[kind], row.value, close)) },
                    'Edit',
                  ),
                  h('button', { 'data-testid': `clear-${kind}`, onclick: () => clear(row) }, 'Clear'),
                ),
            },
          ]
        : []),
    ],
    empty: empty(
      `No ${noun} has limits.`,
      admin && h('p', { class: 'hint' }, 'Limits stop a faulty client from exhausting the broker’s resources.'),
    ),
  });
  const add = admin && addLimitForm(page, kind, label);
  /** @param {Row[]} rows */
  return (rows) => [
    list.show(rows),
    add &&
      h(
        'details',
        { class: 'more', 'data-testid': `add-${kind}-limit`, open: rows.length === 0 },
        h('summary', `Set ${kind === 'vhost' ? 'virtual host' : 'user'} limit`),
        add,
      ),
  ];
}

/** @param {Page} page @param {Kind} kind @param {string} label */
const addLimitForm = (page, kind, label) =>
  form({
    id: `set-${kind}-limit`,
    submit: 'Set limit',
    fields: [
      kind === 'vhost'
        ? { name: 'name', label, kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] }
        : { name: 'name', label, required: true, suggest: suggestNames(page, 'users') },
      {
        name: 'limit',
        label: 'Limit',
        kind: 'select',
        options: LIMITS[kind],
      },
      {
        name: 'value',
        label: 'Value',
        kind: 'number',
        required: true,
        check: (value) => (value < 0 ? 'The limit must be 0 or greater.' : undefined),
      },
    ],
    send: async ({ name, limit, value }) => {
      await page.api.put(path`${`${kind}-limits`}/${name}/${limit}`, { value });
      page.refresh();
      return `Limit set for ${name}.`;
    },
  });
