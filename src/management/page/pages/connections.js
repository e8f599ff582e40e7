// Connections: the list, the list grouped by client, and one connection with its channels, sessions or stream clients.
import { path } from '../lib/api.js';
import { charts } from '../lib/chart.js';
import { act, actEach, confirm, toast } from '../lib/dialog.js';
import { element, h } from '../lib/dom.js';
import { age, argument, bytes, date, number, plural } from '../lib/format.js';
import { badge, empty, facts, link, section, to } from '../lib/components.js';
import { without } from '../lib/message.js';
import { isMqtt, mqttSections } from '../lib/mqtt.js';
import { notLoaded } from '../lib/secondary.js';
import { isAmqp10, sessionSections } from '../lib/sessions.js';
import { streamConnectionSections } from '../lib/streams.js';
import { incompleteList } from '../lib/outage.js';
import { table } from '../lib/table.js';
import { columns as channelColumns, wrappedName } from './channels.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Connections', href: '#/connections', order: 10, key: 'c' }],
  routes: {
    '#/connections': list,
    '#/connections/:name': connectionPage,
    '#/stream/connections': streamList,
    '#/stream/connections/:vhost/:name': connectionPage,
  },
};

/** @param {string} state */
const stateOf = (state) =>
  state && badge(state, state === 'running' ? '' : ['flow', 'blocking', 'blocked'].includes(state) ? 'warn' : 'bad');

/** The badge for a connection on which an operator has blocked publishing. @param {ConnectionRow} one */
const blockedBadge = (one) => one.held && badge('publishing blocked', 'warn', one.held);

/** 1.4 KiB/s @param {unknown} value bytes per second */
const byteRate = (value) => (typeof value === 'number' ? `${bytes(value)}/s` : '–');

/** @param {ConnectionRow} connection */
const product = ({ client_properties: client = {} }) => [client.product, client.version].filter(Boolean).join(' ');

/** A client's connection name, MQTT client ID or AMQP 1.0 container ID. @param {ConnectionRow} connection @returns {string | undefined} */
const clientNameOf = ({ user_provided_name: name, client_properties: client, container_id: containerId }) =>
  name ?? client?.connection_name ?? client?.client_id ?? containerId;

/** The client's name above the connection's addresses, or only the addresses. @param {ConnectionRow} one */
function nameCell(one) {
  const name = clientNameOf(one);
  if (!name) return link(to.connection(one.name), wrappedName(one.name));
  return h('div', { class: 'two-lines' }, link(to.connection(one.name), name), ' ', h('small', wrappedName(one.name)));
}

/**
 * Derives an application name by masking numbers and hashes: worker-1 and worker-2 match, as do orders-7f9c4 and orders-b21d0.
 * @param {ConnectionRow} connection
 */
export const applicationName = (connection) => (clientNameOf(connection) ?? '').replace(/(?=[a-f]*\d)[0-9a-f]{5,}|\d+/gi, '*');

/** The attributes by which connections can be grouped. @type {Record<string, { label: string, of: (connection: ConnectionRow) => string }>} */
const GROUPS = {
  name: { label: 'Client name', of: applicationName },
  product: { label: 'Product', of: product },
  user: { label: 'User name', of: ({ user }) => user },
  host: { label: 'Host', of: ({ peer_host: host }) => host },
};

/** @returns {import('../lib/table.js').Column<ConnectionRow>[]} */
const columns = () => [
  { id: 'name', label: 'Name', show: nameCell },
  { id: 'user_provided_name', label: 'Client name', hidden: true, merged: true },
  { id: 'client_properties.client_id', label: 'Client ID', title: 'The client ID of an MQTT connection', hidden: true, merged: true },
  { id: 'container_id', label: 'Container ID', title: 'The container ID of an AMQP 1.0 connection', hidden: true, merged: true },
  { id: 'vhost', label: 'Virtual host', hidden: true },
  { id: 'node', label: 'Node', hidden: true },
  { id: 'user', label: 'User name' },
  { id: 'state', label: 'State', show: (one) => [stateOf(one.state), ' ', blockedBadge(one)] },
  { id: 'held', label: 'Block reason', title: 'The reason given when publishing was blocked', hidden: true },
  { id: 'ssl', label: 'TLS', group: 'Details', value: (one) => (one.ssl ? 'yes' : 'no') },
  {
    id: 'ssl_protocol',
    label: 'TLS details',
    group: 'Details',
    hidden: true,
    value: (one) => [one.ssl_protocol, one.ssl_cipher, one.ssl_hash].filter(Boolean).join(' '),
  },
  {
    id: 'protocol',
    label: 'Protocol',
    group: 'Details',
    show: (one) => h('span', { style: { 'white-space': 'nowrap' } }, one.protocol),
  },
  { id: 'channels', label: 'Channels', group: 'Details', number: true },
  { id: 'channel_max', label: 'Channel max', group: 'Details', number: true, hidden: true },
  { id: 'frame_max', label: 'Frame max', group: 'Details', number: true, hidden: true },
  { id: 'auth_mechanism', label: 'Auth mechanism', group: 'Details', hidden: true },
  { id: 'client_properties.product', label: 'Client', group: 'Details', hidden: true, value: product },
  { id: 'recv_oct_details.rate', label: 'From client', group: 'Network', number: true, format: byteRate },
  { id: 'send_oct_details.rate', label: 'To client', group: 'Network', number: true, format: byteRate },
  {
    id: 'timeout',
    label: 'Heartbeat',
    group: 'Network',
    number: true,
    hidden: true,
    format: (seconds) => (seconds > 0 ? `${seconds} s` : 'off'),
  },
  { id: 'connected_at', label: 'Connected at', group: 'Network', hidden: true, format: date },
];

/** The connection fields that search conditions can use. */
const FIELDS = {
  name: 'name',
  client: 'user_provided_name',
  client_id: 'client_properties.client_id',
  container_id: 'container_id',
  protocol: 'protocol',
  product: 'client_properties.product',
  user: 'user',
  vhost: 'vhost',
  node: 'node',
  host: 'peer_host',
  state: 'state',
  held: 'held',
  tls: 'ssl',
  channels: 'channels',
  received: 'recv_oct_details.rate',
  sent: 'send_oct_details.rate',
};
/** @type {import('../lib/views.js').SavedView[]} */
const VIEWS = [
  { name: 'All connections', view: { pattern: '', sort: '', reverse: false } },
  { name: 'Publishing blocked', view: { pattern: 'held!=' } },
  { name: 'Without a channel', view: { pattern: 'channels=0 protocol!~mqtt', sort: 'connected_at' } },
];
/** The maximum number of connections in one bulk request. */
const BATCH_SIZE = 10_000;

const noConnections = () =>
  empty(
    'No connections.',
    h('p', { class: 'hint' }, 'The listening ports are on the ', link('#/', 'overview'), ', under “Ports and contexts”.'),
  );

/** @param {Page} page */
function list(page) {
  const where = page.vhost ? path`vhosts/${page.vhost}/connections` : 'connections';
  const by = GROUPS[page.query.get('by') ?? ''];
  const chosen = page.query.get('of');
  // Users without the monitoring tag see only their own connections, and may close those.
  const mayClose = page.user.can('administrator') || !page.user.can('monitoring');
  const connections = table(page, {
    id: 'connections',
    label: 'connections',
    key: (/** @type {ConnectionRow} */ one) => one.name,
    path: by ? undefined : () => where,
    columns: columns(),
    fields: by ? undefined : FIELDS,
    views: by ? undefined : VIEWS,
    actions: mayClose
      ? [
          ...(page.leveret
            ? [
                { label: 'Block publishing…', id: 'hold', run: (/** @type {ConnectionRow[]} */ rows) => block(page, rows) },
                { label: 'Unblock', id: 'let-go', run: (/** @type {ConnectionRow[]} */ rows) => unblock(page, rows) },
              ]
            : []),
          { label: 'Force close', danger: true, run: (rows) => close(page, rows) },
        ]
      : [],
    empty: noConnections(),
  });
  const grouped = by && groupTable(page, by.label);
  const choice = h(
    'label',
    { class: 'check range' },
    'Group by ',
    h(
      'select',
      {
        'data-testid': 'group-by',
        value: page.query.get('by') ?? '',
        onchange: (/** @type {Event} */ event) => {
          const value = /** @type {HTMLSelectElement} */ (event.target).value;
          page.go(value ? `#/connections?by=${value}` : '#/connections');
        },
      },
      h('option', { value: '' }, 'None'),
      Object.entries(GROUPS).map(([key, { label }]) => h('option', { key, value: key }, label)),
    ),
  );
  return async () => {
    const title = h('div', { class: 'title' }, h('h1', 'Connections'), choice);
    if (!by) return [title, await connections.load(), incompleteList(page)];
    const all = await page.api.get(where);
    if (chosen === null) return [title, grouped.show(groups(all, by.of)), incompleteList(page)];
    return [
      title,
      h(
        'p',
        { class: 'crumbs' },
        link(`#/connections?by=${page.query.get('by')}`, `All by ${by.label.toLowerCase()}`),
        ` › ${chosen || '(none)'}`,
      ),
      connections.show(all.filter((/** @type {ConnectionRow} */ one) => by.of(one) === chosen)),
      incompleteList(page),
    ];
  };
}

/** @param {Page} page */
function streamList(page) {
  const connections = table(page, {
    id: 'stream-connections',
    label: 'connections',
    columns: columns(),
    empty: empty('No client is connected over the stream protocol.'),
  });
  return async () => [
    h('p', { class: 'crumbs' }, link('#/connections', 'Connections')),
    h('h1', 'Stream connections'),
    connections.show(await page.api.get(page.within('stream/connections'))),
  ];
}

/** @param {ConnectionRow[]} connections @param {(connection: ConnectionRow) => string} of */
function groups(connections, of) {
  /** @type {Map<string, any>} */
  const found = new Map();
  for (const one of connections) {
    const name = of(one);
    const row = found.get(name) ?? {
      name,
      connections: 0,
      recent: 0,
      channels: 0,
      received: 0,
      sent: 0,
      hosts: new Set(),
      users: new Set(),
    };
    row.connections += 1;
    row.recent += Date.now() - one.connected_at < 60_000 ? 1 : 0;
    row.channels += one.channels ?? 0;
    row.received += one.recv_oct_details?.rate ?? 0;
    row.sent += one.send_oct_details?.rate ?? 0;
    row.hosts.add(one.peer_host);
    row.users.add(one.user);
    found.set(name, row);
  }
  return [...found.values()].sort((a, b) => b.connections - a.connections);
}

/** @param {Page} page @param {string} label */
const groupTable = (page, label) =>
  table(page, {
    id: `connections-by-${page.query.get('by')}`,
    label: 'groups',
    key: (group) => group.name,
    columns: [
      {
        id: 'name',
        label,
        show: ({ name }) => link(`#/connections?${new URLSearchParams({ by: page.query.get('by') ?? '', of: name })}`, name || '(none)'),
      },
      { id: 'connections', label: 'Connections', number: true },
      {
        id: 'recent',
        label: 'Opened in last minute',
        title: 'A high number indicates connection churn: the client does not reuse its connections',
        number: true,
      },
      { id: 'channels', label: 'Channels', number: true },
      { id: 'hosts', label: 'Hosts', number: true, value: ({ hosts }) => hosts.size },
      { id: 'users', label: 'User names', value: ({ users }) => [...users].sort().join(', ') },
      { id: 'received', label: 'From client', group: 'Network', number: true, format: byteRate },
      { id: 'sent', label: 'To client', group: 'Network', number: true, format: byteRate },
    ],
    empty: noConnections(),
  });

/** The input for the reason that the client receives. It must fit in an HTTP header or an AMQP short string. */
const reasonField = () =>
  /** @type {HTMLInputElement} */ (
    element(
      h('input', {
        name: 'reason',
        pattern: '[ -~]*',
        maxlength: 200,
        title: 'Printable ASCII characters only',
        autocomplete: 'off',
        'data-testid': 'reason',
      }),
    )
  );

/** @param {HTMLElement} field */
const reasonLabel = (field) => h('label', { class: 'field' }, h('span', 'Reason (sent to the client)'), field);

/** @param {ConnectionRow[]} connections */
const describeConnections = (connections) =>
  connections.length === 1 ? (clientNameOf(connections[0]) ?? connections[0].name) : plural(connections.length, 'connection');

/**
 * Applies an action to many connections with bulk requests.
 * @param {Page} page
 * @param {ConnectionRow[]} connections
 * @param {{ action: 'close' | 'block' | 'unblock', reason?: string }} request
 * @param {string} done
 */
const bulkAction = (page, connections, request, done) =>
  act(async () => {
    let count = 0;
    for (let at = 0; at < connections.length; at += BATCH_SIZE) {
      const names = connections.slice(at, at + BATCH_SIZE).map((one) => one.name);
      count += (await page.api.post('leveret/connections', { ...request, connections: names })).done;
    }
    toast(`${number(count)} ${done}.`);
    page.refresh();
  });

/** Prompts for a reason, then blocks publishing on the connections. @param {Page} page @param {ConnectionRow[]} connections */
async function block(page, connections) {
  const reason = reasonField();
  const text = [
    h('p', 'Publishing is blocked until you unblock it, as during a resource alarm. Consumers keep receiving messages.'),
    reasonLabel(reason),
  ];
  if (!(await confirm({ title: `Block publishing on ${describeConnections(connections)}?`, text, action: 'Block publishing' })))
    return false;
  return bulkAction(page, connections, { action: 'block', reason: reason.value.trim() }, 'blocked');
}

/** @param {Page} page @param {ConnectionRow[]} connections */
const unblock = (page, connections) => bulkAction(page, connections, { action: 'unblock' }, 'unblocked');

/**
 * Prompts for a reason, then closes the connections.
 * @param {Page} page
 * @param {ConnectionRow[]} connections
 * @param {number} [unacked] the number of unacknowledged messages, if known
 */
async function close(page, connections, unacked) {
  const reason = reasonField();
  const text = [
    h(
      'p',
      `${plural(
        connections.reduce((sum, one) => sum + (one.channels ?? 0), 0),
        'channel',
      )} will also be closed. `,
      unacked === undefined
        ? 'Unacknowledged messages will be requeued.'
        : unacked > 0 && `${plural(unacked, 'unacknowledged message')} will be requeued.`,
    ),
    h('p', 'Most clients reconnect automatically.'),
    reasonLabel(reason),
  ];
  if (
    !(await confirm({
      title: `Close ${describeConnections(connections)}?`,
      text,
      action: 'Force close',
      type: connections.length > 20 ? String(connections.length) : undefined,
    }))
  )
    return false;
  if (page.leveret && connections.length > 1)
    return bulkAction(page, connections, { action: 'close', reason: reason.value.trim() }, 'closed');
  /** @type {Record<string, string>} */
  const headers = reason.value.trim() ? { 'x-reason': reason.value.trim() } : {};
  return actEach(
    connections,
    (one) => page.api.delete(path`connections/${one.name}`, {}, headers),
    (count) => `${count} closed.`,
  );
}

/** @param {Page} page */
function connectionPage(page) {
  const at = path`connections/${page.params.name}`;
  const chart = charts(page, 'basic');
  const channels = table(page, {
    id: 'connection-channels',
    label: 'channels',
    search: false,
    columns: channelColumns()
      .filter(({ id }) => !['user', 'vhost', 'node'].includes(id))
      .map((column) =>
        column.id === 'name' ? { ...column, show: ({ name, number: at }) => link(to.channel(name), `Channel\u00a0${at}`) } : column,
      ),
    empty: empty('This connection has no open channels.'),
  });
  const sessions = sessionSections(page);
  const subscriptions = mqttSections(page);
  const streamClients = streamConnectionSections(page);
  return async () => {
    const [connection, open] = await Promise.all([
      page.api.get(at, chart.query('data_rates')),
      page.secondary('channels', () => page.api.get(`${at}/channels`)),
    ]);
    const { capabilities, ...client } = without(connection.client_properties ?? {}, 'connection_name');
    const unackedCount = open?.reduce(
      (/** @type {number} */ sum, /** @type {ChannelRow} */ channel) => sum + (channel.messages_unacknowledged ?? 0),
      0,
    );
    const mayClose = page.user.can('administrator') || connection.user === page.user.name;
    const protocolSections = isAmqp10(connection) ? sessions : connection.protocol === 'stream' && streamClients;
    return [
      h('p', { class: 'crumbs' }, link('#/connections', 'Connections')),
      h(
        'div',
        { class: 'title' },
        h('h1', clientNameOf(connection) || connection.name),
        stateOf(connection.state),
        blockedBadge(connection),
        connection.ssl && badge('TLS', 'good'),
        chart.selector(),
      ),
      h(
        'div',
        { class: 'charts' },
        chart.chart(
          'data',
          'Data rates',
          [
            { label: 'From client', details: connection.recv_oct_details },
            { label: 'To client', details: connection.send_oct_details },
          ],
          'bytes',
        ),
      ),
      section('connection-details', 'Details', details(connection)),
      protocolSections && (await protocolSections(connection)),
      isMqtt(connection) && (await subscriptions(connection)),
      !protocolSections &&
        !isMqtt(connection) &&
        section('connection-channels', 'Channels', open ? channels.show(open) : notLoaded(), { count: open?.length }),
      section(
        'connection-client',
        'Client properties',
        facts([
          ...Object.entries(client).map(([key, value]) => /** @type {[string, string]} */ ([key, argument(value)])),
          [
            'capabilities',
            capabilities && Object.entries(capabilities).map(([key, value]) => value === true && badge(key.replaceAll('_', ' '))),
          ],
        ]),
      ),
      connection.ssl &&
        section(
          'connection-tls',
          'TLS',
          facts([
            ['Protocol version', connection.ssl_protocol],
            ['Key exchange', connection.ssl_key_exchange],
            ['Cipher', connection.ssl_cipher],
            ['Hash', connection.ssl_hash],
            ['Peer certificate', connection.peer_cert_subject ?? 'none presented'],
            ['Issuer', connection.peer_cert_issuer],
            ['Serial number', connection.peer_cert_serial_number],
            ['Validity', connection.peer_cert_validity],
          ]),
        ),
      mayClose &&
        section(
          'connection-close',
          page.leveret ? 'Block or close this connection' : 'Close this connection',
          h(
            'div',
            { class: 'buttons' },
            page.leveret &&
              (connection.held
                ? h('button', { 'data-testid': 'let-go', onclick: () => unblock(page, [connection]) }, 'Unblock')
                : h('button', { 'data-testid': 'hold', onclick: () => block(page, [connection]) }, 'Block publishing…')),
            h(
              'button',
              {
                class: 'danger',
                'data-testid': 'close',
                onclick: async () => {
                  if (await close(page, [{ ...connection, channels: open?.length ?? connection.channels }], unackedCount))
                    page.go('#/connections');
                },
              },
              'Force close',
            ),
          ),
          { open: false },
        ),
    ];
  };
}

/** @param {ConnectionRow} one */
const details = (one) =>
  h(
    'div',
    { class: 'columns' },
    facts([
      ['Name', one.name],
      ['User name', one.user],
      ['Virtual host', one.vhost],
      ['Node', one.node && link(to.node(one.node), one.node)],
      ['Protocol', one.protocol],
      ['Client ID', one.client_properties?.client_id],
      ['Container ID', one.container_id],
      ['Connected at', one.connected_at && `${date(one.connected_at)}, ${age(Date.now() - one.connected_at)} ago`],
    ]),
    facts([
      ['Received from client', one.recv_oct !== undefined && bytes(one.recv_oct)],
      ['Sent to client', one.send_oct !== undefined && bytes(one.send_oct)],
      ['Heartbeat', one.timeout > 0 ? `${one.timeout} s` : one.timeout === 0 && 'off'],
      // MQTT has no SASL mechanism, so the API reports `none` even after a login with a password.
      ['Authentication', !isMqtt(one) && one.auth_mechanism],
      ['Frame max', one.frame_max > 0 && bytes(one.frame_max)],
      ['Channel limit', one.channel_max > 0 && number(one.channel_max)],
    ]),
  );
