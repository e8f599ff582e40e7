// Access keys for clients of the HTTP queue APIs. A secret is shown only once, from the response that created the key.
import { path } from '../lib/api.js';
import { act, actEach, confirm, open } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { date, number, plural } from '../lib/format.js';
import { copy, empty, facts, section } from '../lib/components.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Access Keys', href: '#/keys', group: 'Admin', order: 12, leveret: true, path: () => 'leveret/keys' }],
  routes: { '#/keys': list },
};

/** @param {Page} page */
function list(page) {
  const isAdmin = page.user.can('administrator');
  const mayCreate = isAdmin || page.user.isInternal;

  /** @param {AccessKeyRow[]} keys */
  async function remove(keys) {
    const names = keys.slice(0, 8).map((key) => h('p', h('code', key.id), ` of ${key.user}${key.note && `: ${key.note}`}`));
    const action = `Delete ${plural(keys.length, 'key')}`;
    const text = [
      names,
      keys.length > 8 && h('p', `and ${number(keys.length - 8)} more`),
      h('p', 'Requests signed with a deleted key are rejected. Queues and messages are not affected.'),
    ];
    if (!(await confirm({ title: `${action}?`, text, action }))) return false;
    return actEach(
      keys,
      (key) => page.api.delete(path`leveret/keys/${key.id}`),
      (count) => `${count} deleted.`,
    );
  }

  const keys = table(page, {
    id: 'keys',
    label: 'access keys',
    key: (/** @type {AccessKeyRow} */ key) => key.id,
    columns: [
      { id: 'id', label: 'Key ID', show: (key) => h('code', key.id) },
      { id: 'user', label: 'User', hidden: !isAdmin },
      { id: 'vhost', label: 'Virtual host' },
      { id: 'note', label: 'Note' },
      { id: 'created_at', label: 'Created', number: true, format: date },
    ],
    actions: [{ label: 'Delete', danger: true, run: remove }],
    empty: empty(
      'There are no access keys.',
      h(
        'p',
        { class: 'hint' },
        'Clients of the SQS, SNS and CMQ APIs sign their requests with an access key. ',
        mayCreate ? 'Create one below.' : 'Only internal users can have one.',
      ),
    ),
  });

  const add = form({
    id: 'add-key',
    submit: 'Create key',
    fields: [
      ...(isAdmin
        ? [
            {
              name: 'user',
              label: 'User',
              value: page.user.isInternal ? page.user.name : '',
              required: true,
              hint: 'The key has this user’s permissions.',
              suggest: async (/** @type {string} */ text) =>
                (await page.api.get('users', { columns: 'name' }))
                  .map((/** @type {UserRow} */ one) => one.name)
                  .filter((/** @type {string} */ name) => name.includes(text))
                  .slice(0, 20),
            },
          ]
        : []),
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      { name: 'note', label: 'Note', hint: 'Optional, for example the application that uses the key.' },
    ],
    send: async (values) => {
      const created = await page.api.post('leveret/keys', values);
      page.refresh();
      await showSecret(created);
    },
  });

  return async () => [
    h('div', { class: 'title' }, h('h1', 'Access Keys')),
    keys.show(await page.api.get('leveret/keys')),
    mayCreate && section('add-key', 'Create an access key', add, { open: false }),
  ];
}

/** Shows a new key with its secret. @param {CreatedAccessKey} created */
const showSecret = (created) =>
  open('Access key created', (close) => [
    h('p', h('strong', 'The secret is shown only once.'), ' Store it securely. If you lose it, create a new key.'),
    facts([
      ['Key ID', h('code', { 'data-testid': 'key-id' }, created.id)],
      ['Secret', h('code', { 'data-testid': 'key-secret' }, created.secret)],
      ['User', created.user],
      ['Virtual host', created.vhost],
    ]),
    h(
      'div',
      { class: 'buttons' },
      h('button', { 'data-testid': 'copy-secret', onclick: () => act(() => copy(created.secret), 'Secret copied.') }, 'Copy secret'),
      h('button', { class: 'primary', onclick: close, 'data-testid': 'key-kept' }, 'Done'),
    ),
  ]);
