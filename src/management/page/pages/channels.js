// Channels: the list, and one channel with its consumers.
import { path } from '../lib/api.js';
import { charts, counterSeries } from '../lib/chart.js';
import { lagColumns } from '../lib/consumers.js';
import { h } from '../lib/dom.js';
import { date, number, rate } from '../lib/format.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { incompleteList } from '../lib/outage.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Channels', href: '#/channels', order: 20, key: 'h' }],
  routes: { '#/channels': list, '#/channels/:name': channelPage },
};

/** Renders a name such as “10.0.0.1:51740 -> 10.0.0.2:5672 (1)” so that it wraps only at the arrow. @param {string} name */
export const wrappedName = (name) =>
  name.split(/(?<=->) /).map((end, at) => [at > 0 && ' ', h('span', { key: at, style: { 'white-space': 'nowrap' } }, end)]);

/** @param {string} state */
const stateOf = (state) => state && badge(state, ['running', 'idle'].includes(state) ? '' : state === 'flow' ? 'warn' : 'bad');

/** @param {ChannelRow} channel */
const mode = (channel) => [
  channel.confirm && badge('C', '', 'publisher confirms enabled'),
  channel.transactional && badge('T', '', 'transactional'),
];

/** @param {ChannelRow} channel */
const prefetch = (channel) => [
  channel.prefetch_count > 0 && number(channel.prefetch_count),
  channel.global_prefetch_count > 0 && ` ${number(channel.global_prefetch_count)} (global)`,
];

/** The channel fields that search conditions can use. */
const FIELDS = {
  name: 'name',
  vhost: 'vhost',
  user: 'user',
  node: 'node',
  state: 'state',
  consumers: 'consumer_count',
  prefetch: 'prefetch_count',
  unacked: 'messages_unacknowledged',
  unconfirmed: 'messages_unconfirmed',
  publish: 'message_stats.publish_details.rate',
  deliver: 'message_stats.deliver_get_details.rate',
  ack: 'message_stats.ack_details.rate',
};

/** @param {string} id @param {string} label @param {boolean} [hidden] @returns {import('../lib/table.js').Column<ChannelRow>} */
const rateColumn = (id, label, hidden) => ({
  id: `message_stats.${id}_details.rate`,
  label,
  group: 'Message rates',
  number: true,
  format: rate,
  hidden,
});

/** The columns of a channel table. The connection page uses them too. @returns {import('../lib/table.js').Column<ChannelRow>[]} */
export const columns = () => [
  { id: 'name', label: 'Channel', show: (channel) => link(to.channel(channel.name), wrappedName(channel.name)) },
  { id: 'node', label: 'Node', hidden: true },
  { id: 'vhost', label: 'Virtual host', hidden: true },
  { id: 'user', label: 'User name' },
  { id: 'confirm', label: 'Mode', value: (channel) => (channel.confirm ? 'C' : '') + (channel.transactional ? 'T' : ''), show: mode },
  { id: 'state', label: 'State', show: (channel) => stateOf(channel.state) },
  { id: 'consumer_count', label: 'Consumers', number: true, hidden: true },
  { id: 'messages_unconfirmed', label: 'Unconfirmed', group: 'Messages', number: true },
  { id: 'prefetch_count', label: 'Prefetch', group: 'Messages', number: true, show: prefetch },
  { id: 'messages_unacknowledged', label: 'Unacked', group: 'Messages', number: true },
  { id: 'messages_uncommitted', label: 'Uncommitted', group: 'Messages', number: true, hidden: true },
  rateColumn('publish', 'Publish'),
  rateColumn('confirm', 'Confirm'),
  rateColumn('return_unroutable', 'Unroutable (return)', true),
  rateColumn('drop_unroutable', 'Unroutable (drop)', true),
  rateColumn('deliver_get', 'Deliver / get'),
  rateColumn('redeliver', 'Redelivered', true),
  rateColumn('ack', 'Ack'),
];

/** @param {Page} page */
function list(page) {
  const channels = table(page, {
    id: 'channels',
    label: 'channels',
    path: () => (page.vhost ? path`vhosts/${page.vhost}/channels` : 'channels'),
    columns: columns(),
    fields: FIELDS,
    empty: empty(
      'No open channels.',
      h('p', { class: 'hint' }, 'Clients open channels on their connections. See ', link('#/connections', 'Connections'), '.'),
    ),
  });
  return async () => [h('h1', 'Channels'), await channels.load(), incompleteList(page)];
}

const RATES = counterSeries(
  'publish',
  'confirm',
  'return_unroutable',
  'drop_unroutable',
  'deliver',
  'deliver_no_ack',
  'ack',
  'redeliver',
  'get',
  'get_no_ack',
  'get_empty',
);

/** @param {Page} page */
function channelPage(page) {
  const { name } = page.params;
  const chart = charts(page, 'basic');
  const consumers = consumerTable(page);
  const publishes = rateTable(page, 'exchange');
  const deliveries = rateTable(page, 'queue');
  return async () => {
    const channel = await page.api.get(path`channels/${name}`, chart.query('msg_rates'));
    const stats = channel.message_stats ?? {};
    const connection = channel.connection_details?.name;
    const consumerDetails = channel.consumer_details ?? [];
    return [
      h('p', { class: 'crumbs' }, link('#/channels', 'Channels'), connection && [' › ', link(to.connection(connection), connection)]),
      h('div', { class: 'title' }, h('h1', `Channel ${channel.number ?? name}`), stateOf(channel.state), mode(channel), chart.selector()),
      h('div', { class: 'charts' }, chart.rates(stats, RATES)),
      section(
        'channel-details',
        'Details',
        h(
          'div',
          { class: 'columns' },
          facts([
            ['Connection', connection && link(to.connection(connection), connection)],
            ['Name', channel.name],
            ['User name', channel.user],
            ['Virtual host', channel.vhost],
            ['Node', channel.node && link(to.node(channel.node), channel.node)],
            ['Idle since', channel.idle_since && date(channel.idle_since)],
          ]),
          facts([
            ['Prefetch count', channel.prefetch_count > 0 ? number(channel.prefetch_count) : 'unlimited'],
            ['Global prefetch count', channel.global_prefetch_count > 0 && number(channel.global_prefetch_count)],
            ['Messages unacknowledged', number(channel.messages_unacknowledged)],
            ['Messages unconfirmed', number(channel.messages_unconfirmed)],
            ['Messages uncommitted', channel.transactional && number(channel.messages_uncommitted)],
            ['Acks uncommitted', channel.transactional && number(channel.acks_uncommitted)],
            ['Pending Raft commands', channel.pending_raft_commands > 0 && number(channel.pending_raft_commands)],
          ]),
        ),
      ),
      section('channel-consumers', 'Consumers', consumers.show(consumerDetails), { count: consumerDetails.length }),
      // With `rates_mode = detailed` only.
      channel.publishes?.length > 0 && section('channel-publishes', 'Publishes by exchange', publishes.show(channel.publishes)),
      channel.deliveries?.length > 0 && section('channel-deliveries', 'Deliveries by queue', deliveries.show(channel.deliveries)),
    ];
  };
}

/** @param {Page} page */
const consumerTable = (page) =>
  table(page, {
    id: 'channel-consumers',
    label: 'consumers',
    search: false,
    key: (/** @type {ConsumerRow} */ consumer) => `${consumer.queue?.name} ${consumer.consumer_tag}`,
    columns: [
      { id: 'queue.name', label: 'Queue', show: ({ queue }) => queue?.name && link(to.queue(queue.vhost, queue.name), queue.name) },
      { id: 'consumer_tag', label: 'Consumer tag', show: (consumer) => h('code', consumer.consumer_tag) },
      { id: 'ack_required', label: 'Ack required', show: (consumer) => (consumer.ack_required ? 'yes' : 'no') },
      { id: 'exclusive', label: 'Exclusive', show: (consumer) => (consumer.exclusive ? 'yes' : 'no') },
      { id: 'prefetch_count', label: 'Prefetch', number: true },
      ...lagColumns(page),
      {
        id: 'active',
        label: 'Active',
        show: (consumer) => (consumer.active ? badge('active', 'good') : badge(consumer.activity_status ?? 'waiting')),
      },
      { id: 'arguments', label: 'Arguments', fixed: false, show: (consumer) => args(consumer.arguments) },
    ],
    empty: empty('This channel has no consumers.'),
  });

/** @param {Page} page @param {'exchange' | 'queue'} kind */
const rateTable = (page, kind) =>
  table(page, {
    id: `channel-${kind}s`,
    label: `${kind}s`,
    search: false,
    key: (row) => `${row[kind].vhost}/${row[kind].name}`,
    columns: [
      {
        id: `${kind}.name`,
        label: kind === 'queue' ? 'Queue' : 'Exchange',
        show: ({ [kind]: { vhost, name } }) => link(to[kind](vhost, name), name || '(AMQP default)'),
      },
      ...(kind === 'queue' ? ['deliver', 'deliver_no_ack', 'get', 'ack'] : ['publish', 'confirm']).map((id) => ({
        id: `stats.${id}_details.rate`,
        label: RATES.find(([key]) => key === id)?.[1] ?? id,
        number: true,
        format: rate,
      })),
    ],
  });
