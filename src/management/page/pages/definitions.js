// Exports the definitions of one or all virtual hosts, and imports a file after comparing it with the current definitions.
import { path } from '../lib/api.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { argument, number, plural, singular } from '../lib/format.js';
import { badge, download, empty, section } from '../lib/components.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Definitions', href: '#/definitions', group: 'Admin', order: 70, tag: 'administrator' }],
  routes: { '#/definitions': definitions },
};

/**
 * @typedef {object} Kind One list in a definitions file.
 * @property {string} label
 * @property {string[]} keyFields the fields that identify a row
 * @property {string[]} fields the fields that are compared
 * @property {boolean} [stays] an import does not change existing objects of this kind
 */

/** The lists in dependency order. @type {Record<string, Kind>} */
const KINDS = {
  users: { label: 'user', keyFields: ['name'], fields: ['password_hash', 'tags', 'limits'] },
  vhosts: {
    label: 'virtual host',
    keyFields: ['name'],
    fields: ['description', 'tags', 'default_queue_type', 'limits', 'protected_from_deletion', 'tracing', 'account'],
  },
  permissions: { label: 'permission', keyFields: ['user', 'vhost'], fields: ['configure', 'write', 'read'] },
  exchanges: {
    label: 'exchange',
    keyFields: ['vhost', 'name'],
    fields: ['type', 'durable', 'auto_delete', 'internal', 'arguments'],
    stays: true,
  },
  topic_permissions: { label: 'topic permission', keyFields: ['user', 'vhost', 'exchange'], fields: ['write', 'read'] },
  global_parameters: { label: 'global parameter', keyFields: ['name'], fields: ['value'] },
  policies: { label: 'policy', keyFields: ['vhost', 'name'], fields: ['pattern', 'apply-to', 'definition', 'priority'] },
  queues: { label: 'queue', keyFields: ['vhost', 'name'], fields: ['type', 'durable', 'auto_delete', 'arguments'], stays: true },
  parameters: { label: 'parameter', keyFields: ['component', 'vhost', 'name'], fields: ['value'] },
  bindings: {
    label: 'binding',
    keyFields: ['vhost', 'source', 'destination_type', 'destination', 'routing_key', 'arguments'],
    fields: [],
  },
};
/**
 * The parameters that are sent before (-1) or after (1) all other rows of their virtual host. Limits and operator policies apply to the
 * queues, while shovels and upstreams declare the queues and exchanges that they lack.
 * @type {Record<string, number>}
 */
const COMPONENT_ORDER = { 'vhost-limits': -1, operator_policy: -1, shovel: 1, 'federation-upstream': 1, 'federation-upstream-set': 1 };
/** The maximum number of rows per request, because brokers reject large requests. */
const BATCH_SIZE = 10_000;

/**
 * @typedef {'new' | 'differs' | 'stays' | 'same'} State
 * @typedef {{ key: string, list: string, kind: string, vhost: string, name: string, state: State, differences: [string, string, string][], row: any }} Change
 */

/** @type {Record<State, [string, import('../lib/components.js').Tone, string]>} */
const STATES = {
  new: ['new', 'good', 'Does not exist yet. The import creates it.'],
  differs: ['differs', 'warn', 'Exists with different values. The import replaces it.'],
  stays: ['skipped', '', 'Exists with different values. An import cannot change a queue or exchange: delete it first to apply the file.'],
  same: ['unchanged', '', 'Already matches the file.'],
};

/**
 * Serialises a value for comparison. Brokers represent empty values in several ways, and all of them become ''.
 * @param {any} value
 * @returns {string}
 */
function canonical(value) {
  if (value === null || value === undefined || value === '') return '';
  if (typeof value !== 'object') return String(value);
  if (Array.isArray(value)) return value.length > 0 ? JSON.stringify(value.map(canonical)) : '';
  const keys = Object.keys(value).sort();
  return keys.length > 0 ? JSON.stringify(keys.map((key) => [key, canonical(value[key])])) : '';
}

/** @param {any} row @param {string} field */
function valueOf(row, field) {
  const value = row[field] ?? row.metadata?.[field];
  if (field === 'tags' && typeof value === 'string') return value.split(',').filter(Boolean);
  if (field === 'default_queue_type' && value === 'undefined') return undefined;
  if (field === 'arguments' && value && !Array.isArray(value)) {
    // The queue type is compared separately, as `type`.
    return Object.fromEntries(Object.entries(value).filter(([key]) => key !== 'x-queue-type'));
  }
  return value;
}

/** @param {unknown} value */
const displayValue = (value) => (canonical(value) === '' ? 'none' : argument(value));

/** @param {string} list @param {any} row */
const keyOf = (list, row) => JSON.stringify([list, ...KINDS[list].keyFields.map((name) => canonical(row[name]))]);

/**
 * Computes the changes that importing a file would make.
 * @param {any} file
 * @param {any} existing
 * @param {string} [vhost] the virtual host that the whole file is imported into
 * @returns {Change[]}
 */
function compare(file, existing, vhost) {
  /** @param {any} row */
  const inTargetVhost = (row) => (vhost === undefined ? row : { ...row, vhost });
  return Object.entries(KINDS).flatMap(([list, kind]) => {
    if (vhost !== undefined && !kind.keyFields.includes('vhost')) return [];
    if (vhost !== undefined && kind.keyFields.includes('user')) return [];
    const known = new Map((existing[list] ?? []).map((/** @type {any} */ row) => [keyOf(list, inTargetVhost(row)), row]));
    return (file[list] ?? [])
      .filter((/** @type {any} */ row) => list !== 'global_parameters' || !row.name.startsWith('internal'))
      .map((/** @type {any} */ row) => {
        const targetRow = inTargetVhost(row);
        const key = keyOf(list, targetRow);
        const now = known.get(key);
        /** @type {[string, string, string][]} */
        const differences = now
          ? kind.fields
              .filter((field) => valueOf(row, field) !== undefined && canonical(valueOf(row, field)) !== canonical(valueOf(now, field)))
              .map((field) =>
                field === 'password_hash'
                  ? ['password', 'current', 'different']
                  : [field, displayValue(valueOf(now, field)), displayValue(valueOf(row, field))],
              )
          : [];
        return {
          key,
          list,
          kind: kind.label,
          vhost: targetRow.vhost ?? '',
          name: nameOf(list, row),
          state: !now ? 'new' : differences.length === 0 ? 'same' : kind.stays ? 'stays' : 'differs',
          differences,
          row,
        };
      });
  });
}

/** Returns a row's place in the order of an import. @param {Change} change */
function rankOf({ list, row }) {
  const lists = Object.keys(KINDS);
  const order = list === 'parameters' && COMPONENT_ORDER[row.component];
  if (!order) return lists.indexOf(list);
  return order < 0 ? lists.indexOf('permissions') : lists.length;
}

/** @param {string} list @param {any} row */
function nameOf(list, row) {
  if (list === 'bindings') return `${row.source} → ${row.destination}${row.routing_key ? `, ${row.routing_key}` : ''}`;
  if (list === 'topic_permissions') return `${row.user}, ${row.exchange || 'amq.default'}`;
  if (list === 'parameters') return `${row.component} ${row.name}`;
  return row.name ?? row.user;
}

/** @param {Page} page */
function definitions(page) {
  const out = exportForm(page);
  const into = importPanel(page);
  return () => [h('h1', 'Definitions'), section('export', 'Export definitions', out), section('import', 'Import definitions', into.show())];
}

/** @param {Page} page */
function exportForm(page) {
  const name = `${page.overview.cluster_name ?? 'broker'}_${new Date().toISOString().slice(0, 10)}`.replace(/[^\w.-]+/g, '_');
  return form({
    id: 'export',
    submit: 'Download broker definitions',
    keep: true,
    fields: [
      {
        name: 'vhost',
        label: 'Virtual host',
        kind: 'select',
        // A virtual host's name is never empty.
        options: [['', 'All'], .../** @type {string[]} */ (page.vhosts)],
        value: page.vhost,
        hint: 'Exports queues, exchanges, bindings, policies and parameters. “All” adds users and permissions. Messages are not included.',
      },
      {
        name: 'open',
        label: 'Omit secrets',
        kind: 'check',
        hint: 'Leaves out users, permissions, and the credentials in shovel and federation URIs, so that the file can be shared.',
      },
      { name: 'name', label: 'Filename', value: `${name}.json`, required: true },
    ],
    send: async ({ vhost, name: file, open }) => {
      const all = await page.api.get(vhost ? path`definitions/${vhost}` : 'definitions');
      if (open) for (const list of ['users', 'permissions', 'topic_permissions']) delete all[list];
      /** @param {string} _ @param {unknown} value */
      const stripCredentials = (_, value) => (typeof value === 'string' ? value.replace(/^(amqps?:\/\/)[^@/]*@/, '$1') : value);
      download(file, JSON.stringify(all, open ? stripCredentials : undefined, 2), 'application/json');
    },
  });
}

/** @param {Page} page */
function importPanel(page) {
  /** @type {{ name: string, content: any, vhost?: string } | null} */
  let file = null;
  /** @type {Change[]} */
  let changes = [];
  /** @type {State | ''} */
  let only = '';

  const list = table(page, {
    id: 'import',
    label: 'definitions',
    key: (/** @type {Change} */ change) => change.key,
    columns: [
      { id: 'state', label: 'Import', show: (change) => badge(STATES[/** @type {State} */ (change.state)][0], ...toneOf(change.state)) },
      { id: 'kind', label: 'Kind' },
      { id: 'vhost', label: 'Virtual host' },
      { id: 'name', label: 'Name' },
      {
        id: 'differences',
        label: 'Current → imported',
        value: (change) => change.differences.map((/** @type {string[]} */ [field, now, then]) => `${field}: ${now} → ${then}`).join('; '),
        show: (change) =>
          h(
            'ul',
            { class: 'args' },
            change.differences.map((/** @type {string[]} */ [field, now, then]) =>
              h('li', { key: field }, h('span', field), ' ', h('code', now), ' → ', h('code', then)),
            ),
          ),
      },
    ],
    actions: [{ label: 'Import', run: send }],
  });

  /** Compares the file with the current definitions, and selects the rows that an import would change. */
  async function compareWithBroker() {
    if (!file) return;
    const { content, vhost } = file;
    changes = compare(content, await page.api.get(vhost === undefined ? 'definitions' : path`definitions/${vhost}`), vhost);
    // List replacements first, because they most need review.
    const order = ['differs', 'new', 'stays', 'same'];
    changes.sort((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
    list.selected.clear();
    for (const change of changes) if (change.state === 'new' || change.state === 'differs') list.selected.set(change.key, change);
  }

  /** @param {Change[]} chosen */
  async function send(chosen) {
    if (!file) return false;
    const { content, vhost, name } = file;
    const replaced = chosen.filter((change) => change.state === 'differs');
    const users = replaced.filter((change) => change.list === 'users').length;
    const text = [
      h(
        'p',
        `${count(chosen)} from ${name}. `,
        replaced.length > 0 && `${plural(replaced.length, 'existing definition')} will be replaced.`,
      ),
      users > 0 && h('p', h('strong', `${plural(users, 'user')} may get a different password.`)),
      vhost !== undefined &&
        vhost === content.original_vhost_name &&
        h('p', 'The settings of the virtual host in the file, such as its deletion protection, are imported too.'),
      h('p', 'Nothing is deleted, and messages are not affected.'),
    ];
    if (!(await confirm({ title: 'Import definitions?', text, action: `Import ${plural(chosen.length, 'definition')}` }))) return false;
    // Send the file's metadata with each batch. The broker needs the version to interpret old password hashes.
    const metadata = Object.fromEntries(Object.entries(content).filter(([key, value]) => typeof value === 'string' || key === 'metadata'));
    const rows = chosen.toSorted((a, b) => rankOf(a) - rankOf(b));
    const done = await act(async () => {
      for (let at = 0; at < rows.length; at += BATCH_SIZE) {
        /** @type {Record<string, any[]>} */
        const part = {};
        for (const change of rows.slice(at, at + BATCH_SIZE)) (part[change.list] ??= []).push(change.row);
        await page.api.post(vhost === undefined ? 'definitions' : path`definitions/${vhost}`, { ...metadata, ...part });
      }
    }, 'Definitions imported.');
    // Compare again even after an error, because the earlier requests were imported.
    await act(compareWithBroker);
    if (!done) page.refresh();
    return done;
  }

  const choose = form({
    id: 'import',
    submit: 'Preview changes',
    keep: true,
    fields: [
      {
        name: 'file',
        label: 'Definitions file',
        kind: 'file',
        required: true,
        hint: 'Nothing is imported until you review and confirm the changes.',
      },
      {
        name: 'vhost',
        label: 'Into virtual host',
        kind: 'select',
        options: [['', 'As specified in the file'], .../** @type {string[]} */ (page.vhosts)],
      },
    ],
    send: async ({ file: chosen, vhost }) => {
      const content = parseDefinitions(await chosen.text(), chosen.name);
      file = { name: chosen.name, content, vhost: targetVhost(content, vhost, page.vhosts) };
      only = '';
      await compareWithBroker();
      page.refresh();
    },
  });

  /** @param {State | ''} state @param {string} label @param {number} size */
  const filter = (state, label, size) =>
    h(
      'button',
      {
        key: state,
        'aria-pressed': String(only === state),
        class: only === state ? 'primary' : '',
        disabled: size === 0,
        'data-testid': `show-${state || 'all'}`,
        title: state && STATES[state][2],
        onclick: () => {
          only = state;
          page.refresh();
        },
      },
      `${label} ${number(size)}`,
    );

  const show = () => [
    choose,
    file &&
      (changes.length === 0
        ? empty(`${file.name} has no definitions${file.vhost === undefined ? '' : ' for a virtual host'}.`)
        : [
            h(
              'div',
              { class: 'buttons', role: 'group', 'aria-label': 'Show' },
              filter('', 'All', changes.length),
              /** @type {State[]} */ (Object.keys(STATES)).map((state) =>
                filter(
                  state,
                  STATES[state][0].replace(/^./, (letter) => letter.toUpperCase()),
                  changes.filter((change) => change.state === state).length,
                ),
              ),
            ),
            !changes.some((change) => change.state === 'new' || change.state === 'differs') &&
              h('p', { 'data-testid': 'nothing' }, 'Nothing to import: everything that an import can change already matches the file.'),
            list.show(only ? changes.filter((change) => change.state === only) : changes),
          ]),
  ];
  return { show };
}

/** @param {State} state @returns {[import('../lib/components.js').Tone, string]} */
const toneOf = (state) => [STATES[state][1], STATES[state][2]];

/** “2 queues, 1 policy” @param {Change[]} chosen */
function count(chosen) {
  const lists = Object.keys(KINDS).map((list) => [list, chosen.filter((change) => change.list === list).length]);
  return lists
    .filter(([, size]) => size)
    .map(([list, size]) => plural(Number(size), KINDS[list].label, list === 'policies' ? 'policies' : undefined))
    .join(', ');
}

/** @param {string} text @param {string} name */
function parseDefinitions(text, name) {
  let content;
  try {
    content = JSON.parse(text.replace(/^\uFEFF/, ''));
  } catch (error) {
    throw new Error(`${name} is not valid JSON: ${/** @type {Error} */ (error).message}`, { cause: error });
  }
  const invalidList = Object.keys(KINDS).find((list) => content?.[list] !== undefined && !isRows(content[list]));
  if (invalidList) throw new Error(`“${invalidList}” in ${name} must be a list of ${singular(invalidList)} definitions.`);
  if (!Object.keys(KINDS).some((list) => content?.[list])) throw new Error(`${name} contains no broker definitions.`);
  return content;
}

/** @param {unknown} value */
const isRows = (value) => Array.isArray(value) && value.every((row) => row !== null && typeof row === 'object');

/**
 * The virtual host to import the whole file into, or undefined if each row names its own.
 * @param {any} content
 * @param {string} chosen
 * @param {string[]} known
 */
function targetVhost(content, chosen, known) {
  const rows = Object.entries(KINDS).flatMap(([list, kind]) => (kind.keyFields.includes('vhost') ? (content[list] ?? []) : []));
  const named = new Set(rows.map((row) => row.vhost));
  const single = named.has(undefined) || content.rabbitmq_definition_format === 'single_virtual_host';
  // Older brokers omit the virtual host from some lists but not from others.
  named.delete(undefined);
  if (chosen) {
    if (named.size > 1)
      throw new Error(`The file covers ${named.size} virtual hosts and cannot be imported into one. Choose “As specified in the file”.`);
    return chosen;
  }
  if (!single) return undefined;
  const fileVhost = content.original_vhost_name ?? [...named][0];
  if (known.includes(fileVhost)) return fileVhost;
  throw new Error('The file does not name an existing virtual host. Choose the virtual host to import into.');
}
