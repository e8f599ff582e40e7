// Shovels: their status and their definitions.
import { path } from '../lib/api.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { ACK_MODES, URI_HINT, createParameter, masked, withoutEmpty } from '../lib/endpoints.js';
import { form } from '../lib/form.js';
import { number, plural } from '../lib/format.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { suggestNames } from '../lib/permissions.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/form.js').Field} Field */
/** @typedef {import('../lib/form.js').Values} Values */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Shovel Status', href: '#/shovels', group: 'Admin', order: 50, tag: 'monitoring' },
    { label: 'Shovel Management', href: '#/dynamic-shovels', group: 'Admin', order: 60, tag: 'policymaker' },
  ],
  routes: { '#/shovels': status, '#/dynamic-shovels': management, '#/dynamic-shovels/:vhost/:name': shovelPage },
};

/** @param {string} vhost @param {string} name */
const address = (vhost, name) => `#/${path`dynamic-shovels/${vhost}/${name}`}`;

/** @param {ShovelRow} row */
const stateOf = (row) =>
  badge(
    row.blocked_status && row.blocked_status !== 'running' ? row.blocked_status : row.state,
    row.state === 'running' ? (row.blocked_status === 'blocked' ? 'warn' : 'good') : row.state === 'starting' ? 'warn' : 'bad',
  );

/** The reason why a shovel failed, or a warning about one that runs. @param {ShovelRow} row */
const problem = ({ reason, warning }) => (reason || warning) && h('p', { class: 'failure' }, text(reason || warning));

/**
 * Describes a shovel's source or destination. A status uses keys such as `src_queue`, and a definition uses `src-queue`.
 * @param {any} value the status or definition, if known
 * @param {'src' | 'dest'} end
 * @param {string} [vhost] the local virtual host to link to
 */
function describeEndpoint(value, end, vhost) {
  if (!value) return '';
  /** @param {string} key */
  const of = (key) => value[`${end}-${key}`] ?? value[`${end}_${key}`];
  if (of('original-queue') || of('home')) return 'each message’s source queue';
  if (of('queue')) return ['queue ', vhost === undefined ? of('queue') : link(to.queue(vhost, of('queue')), of('queue'))];
  if (of('address')) return `address ${of('address')}`;
  const key = of('exchange_key') ?? of('exchange-key');
  const exchange = of('exchange');
  if (exchange === undefined) return 'each message’s original exchange';
  return [
    'exchange ',
    vhost === undefined ? exchange : link(to.exchange(vhost, exchange), exchange || '(AMQP default)'),
    key && `, key ${key}`,
  ];
}

/** Returns the local virtual host that a URI refers to, or undefined if the URI names a host. @param {unknown} uri @param {string} own */
function localVhost(uri, own) {
  const first = String([uri].flat()[0] ?? '');
  const found = /^amqp:\/\/(?:\/(.*?))?(?:\?.*)?$/.exec(first);
  if (!found) return undefined;
  return found[1] === undefined ? own : decodeURIComponent(found[1]);
}

/** @param {Page} page */
function status(page) {
  const may = page.user.can('policymaker');
  /** @type {Map<string, any>} */
  let values = new Map();
  /** Falls back to the definition, because the status of a stopped shovel has no source or destination. @param {ShovelRow} row */
  const withEndpoints = (row) => (row.src_uri ? row : values.get(`${row.vhost}/${row.name}`));
  /** @param {ShovelRow} row */
  const restart = async (row) => {
    await act(() => page.api.delete(path`shovels/vhost/${row.vhost}/${row.name}/restart`), `Restarting shovel ${row.name}.`);
    page.refresh();
  };
  const list = table(page, {
    id: 'shovels',
    label: 'shovels',
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      {
        id: 'name',
        label: 'Name',
        show: (/** @type {ShovelRow} */ row) => (row.type === 'dynamic' && may ? link(address(row.vhost, row.name), row.name) : row.name),
      },
      { id: 'node', label: 'Node', hidden: true },
      { id: 'state', label: 'State', show: (row) => [stateOf(row), problem(row)] },
      { id: 'src', label: 'Source', value: (row) => text(describeEndpoint(withEndpoints(row), 'src')) },
      { id: 'dest', label: 'Destination', value: (row) => text(describeEndpoint(withEndpoints(row), 'dest')) },
      { id: 'src_uri', label: 'Source URI', hidden: true },
      { id: 'dest_uri', label: 'Destination URI', hidden: true },
      { id: 'forwarded', label: 'Forwarded', group: 'Messages', number: true },
      { id: 'pending', label: 'Pending', group: 'Messages', number: true, hidden: true },
      {
        id: 'remaining',
        label: 'Remaining',
        group: 'Messages',
        number: true,
        format: (value) => (value === 'unlimited' ? 'unlimited' : number(value)),
      },
      { id: 'reason', label: 'Reason', value: (row) => text(row.reason), hidden: true },
      { id: 'timestamp', label: 'Last changed', title: 'Time of the last state change, on the node’s clock', hidden: true },
      {
        id: 'restart',
        label: '',
        title: 'Restart',
        fixed: false,
        value: () => '',
        show: (row) => may && row.type === 'dynamic' && h('button', { 'data-testid': 'restart', onclick: () => restart(row) }, 'Restart'),
      },
    ],
    empty: empty('No shovels are running.', may && h('p', link('#/dynamic-shovels', 'Add a shovel'))),
  });
  return async () => {
    const [rows, known] = await Promise.all([page.api.maybe(page.within('shovels')), may ? page.api.get('parameters/shovel') : []]);
    values = new Map(known.map((/** @type {ParameterRow} */ entry) => [`${entry.vhost}/${entry.name}`, entry.value]));
    return [
      h('h1', 'Shovel Status'),
      rows ? list.show(rows) : empty('Shovel status is unavailable: the rabbitmq_shovel_management plugin is not enabled.'),
    ];
  };
}

/** Converts an API value or the result of `describeEndpoint` to text. @param {unknown} value @returns {string} */
const text = (value) =>
  typeof value === 'string' ? value : Array.isArray(value) ? value.map(text).join('') : value ? JSON.stringify(value) : '';

/** @param {Page} page */
function management(page) {
  /** @param {ParameterRow[]} chosen */
  const remove = async (chosen) => {
    const action = `Delete ${plural(chosen.length, 'shovel')}`;
    const message = [
      h('p', chosen.map((row) => row.name).join(', ')),
      h('p', 'The shovels will stop. Messages not yet moved stay at the source.'),
    ];
    if (!(await confirm({ title: `${action}?`, text: message, action }))) return false;
    return act(async () => {
      for (const { vhost, name } of chosen) await page.api.delete(path`parameters/shovel/${vhost}/${name}`);
    }, 'Shovels deleted.');
  };
  const list = table(page, {
    id: 'dynamic-shovels',
    label: 'shovels',
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'name', label: 'Name', show: (row) => link(address(row.vhost, row.name), row.name) },
      {
        id: 'src',
        label: 'Source',
        value: (row) => text(describeEndpoint(row.value, 'src')),
        show: (row) => describeEndpoint(row.value, 'src'),
      },
      { id: 'src-uri', label: 'Source URI', value: (row) => masked(row.value['src-uri']) },
      {
        id: 'dest',
        label: 'Destination',
        value: (row) => text(describeEndpoint(row.value, 'dest')),
        show: (row) => describeEndpoint(row.value, 'dest'),
      },
      { id: 'dest-uri', label: 'Destination URI', value: (row) => masked(row.value['dest-uri']) },
      { id: 'value.reconnect-delay', label: 'Reconnect delay', number: true, hidden: true },
      { id: 'value.ack-mode', label: 'Ack mode', hidden: true },
      { id: 'value.src-delete-after', label: 'Auto-delete', value: (row) => row.value['src-delete-after'] ?? 'never' },
    ],
    actions: [{ label: 'Delete', danger: true, run: remove }],
    empty: empty(
      'There are no shovels.',
      h('p', { class: 'hint' }, 'A shovel moves messages from a source to a destination, on this broker or a remote one.'),
    ),
  });
  const add = edit(page);
  return async () => [
    h('h1', 'Shovel Management'),
    list.show(await page.api.get(page.vhost ? path`parameters/shovel/${page.vhost}` : 'parameters/shovel')),
    section('add-shovel', 'Add a new shovel', add, { open: false }),
  ];
}

/** The form fields for a shovel's source or destination. @param {Page} page @param {'src' | 'dest'} end @returns {Field[]} */
function endpointFields(page, end) {
  const source = end === 'src';
  const side = source ? 'Source' : 'Destination';
  /** @param {string} kind */
  const is = (kind) => (/** @type {Values} */ typed) => typed[`${end}-kind`] === kind;
  return [
    {
      name: `${end}-uri`,
      label: `${side} URI`,
      required: true,
      value: 'amqp://',
      hint: source ? URI_HINT : undefined,
    },
    {
      name: `${end}-kind`,
      label: side,
      kind: 'select',
      options: [
        ['queue', 'Queue'],
        ['exchange', 'Exchange'],
        ...(!source && page.leveret ? [/** @type {[string, string]} */ (['home', 'Each dead letter’s source queue (redrive)'])] : []),
      ],
    },
    { name: `${end}-queue`, label: `${side} queue`, required: true, suggest: suggestNames(page, page.within('queues')), when: is('queue') },
    {
      name: `${end}-exchange`,
      label: `${side} exchange`,
      required: source,
      suggest: suggestNames(page, page.within('exchanges')),
      when: is('exchange'),
      hint: source ? undefined : 'Leave empty to use each message’s original exchange.',
    },
    {
      name: `${end}-exchange-key`,
      label: 'Routing key',
      when: is('exchange'),
      hint: source ? undefined : 'Leave empty to keep each message’s routing key.',
    },
  ];
}

/** @param {Page} page */
const edit = (page) =>
  form({
    id: 'add-shovel',
    submit: 'Add shovel',
    fields: [
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      { name: 'name', label: 'Name', required: true },
      ...endpointFields(page, 'src'),
      ...endpointFields(page, 'dest'),
      {
        name: 'src-delete-after',
        label: 'Auto-delete',
        kind: 'select',
        options: [
          ['never', 'Never'],
          ['queue-length', 'After initial length transferred'],
        ],
        when: (typed) => typed['src-kind'] === 'queue',
      },
      { name: 'src-prefetch-count', label: 'Prefetch count', kind: 'number', value: '1000' },
      { name: 'reconnect-delay', label: 'Reconnect delay', kind: 'number', value: '5', hint: 'In seconds. 0 disables reconnection.' },
      {
        name: 'ack-mode',
        label: 'Acknowledgement mode',
        kind: 'select',
        options: ACK_MODES,
        when: (typed) => typed['dest-kind'] !== 'home',
      },
      {
        name: 'rate',
        label: 'Rate',
        kind: 'number',
        when: () => page.leveret,
        hint: 'Maximum messages per second. Leave empty for no limit.',
        check: (value) => (value !== '' && value < 1 ? 'The rate must be at least 1.' : undefined),
      },
      { name: 'dest-add-forward-headers', label: 'Add forwarding headers', kind: 'check' },
    ],
    send: async ({ vhost, name, 'src-kind': from, 'dest-kind': where, ...typed }) => {
      const value = {
        'src-protocol': 'amqp091',
        'dest-protocol': 'amqp091',
        ...withoutEmpty(typed),
        ...(where === 'home' ? { 'dest-original-queue': true } : {}),
      };
      await createParameter(page, 'Shovel', { component: 'shovel', vhost, name, value });
      page.refresh();
      return [
        'Shovel ',
        link(address(vhost, name), name),
        from === 'queue' ? ` added. It consumes from ${typed['src-queue']}.` : ' added.',
      ];
    },
  });

/** @param {Page} page */
function shovelPage(page) {
  const { vhost, name } = page.params;
  const at = path`parameters/shovel/${vhost}/${name}`;
  const remove = async () => {
    const message = 'The shovel will stop. Messages not yet moved stay at the source.';
    if (
      (await confirm({ title: `Delete ${name}?`, text: message, action: 'Delete shovel' })) &&
      (await act(() => page.api.delete(at), `Shovel ${name} deleted.`))
    )
      page.go('#/dynamic-shovels');
  };
  const restart = async () => {
    await page.api.delete(path`shovels/vhost/${vhost}/${name}/restart`);
    page.refresh();
  };
  return async () => {
    // Only users with the monitoring tag can read the status.
    const [{ value }, states] = await Promise.all([
      page.api.get(at),
      page.user.can('monitoring') ? page.secondary('shovel status', () => page.api.maybe(path`shovels/${vhost}`)) : null,
    ]);
    /** @type {ShovelRow | undefined} */
    const now = states?.find((/** @type {ShovelRow} */ row) => row.name === name);
    const rest = Object.entries(value).filter(([key]) => !/^(src|dest)-(uri|queue|exchange|exchange-key|home)$/.test(key));
    return [
      h('p', { class: 'crumbs' }, link('#/dynamic-shovels', 'Shovel Management'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name), now && stateOf(now)),
      section('shovel-details', 'Details', [
        now && problem(now),
        h(
          'div',
          { class: 'columns' },
          facts([
            ['Source', describeEndpoint(value, 'src', localVhost(value['src-uri'], vhost))],
            ['Source URI', masked(value['src-uri'])],
            ['Destination', describeEndpoint(value, 'dest', localVhost(value['dest-uri'], vhost))],
            ['Destination URI', masked(value['dest-uri'])],
          ]),
          facts([
            ['Forwarded', now?.forwarded !== undefined && number(now.forwarded)],
            ['Pending', now?.pending !== undefined && number(now.pending)],
            ['Node', now?.node && link(to.node(now.node), now.node)],
            ['Settings', args(Object.fromEntries(rest))],
          ]),
        ),
      ]),
      section(
        'shovel-delete',
        'Restart and delete',
        h(
          'div',
          { class: 'buttons' },
          h('button', { 'data-testid': 'restart', onclick: () => act(restart, `Restarting shovel ${name}.`) }, 'Restart'),
          h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete shovel'),
        ),
        { open: false },
      ),
    ];
  };
}
