// The consumers of all queues, with the arguments and filters that they subscribed with.
import { channelRoute, lagColumns } from '../lib/consumers.js';
import { h } from '../lib/dom.js';
import { args, badge, empty, link, to } from '../lib/components.js';
import { incompleteList } from '../lib/outage.js';
import { table } from '../lib/table.js';
import { wrappedName } from './channels.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Consumers', href: '#/consumers', group: 'Messages', order: 10, key: 's' }],
  routes: { '#/consumers': list },
};

/** The consumer fields that search conditions can use. */
const FIELDS = {
  queue: 'queue.name',
  vhost: 'queue.vhost',
  tag: 'consumer_tag',
  user: 'channel_details.user',
  host: 'channel_details.peer_host',
  node: 'channel_details.node',
  active: 'active',
  ack: 'ack_required',
  prefetch: 'prefetch_count',
  unacked: 'messages_unacknowledged',
  filter: 'arguments.x-stream-filter',
  priority: 'arguments.x-priority',
};

/** @param {Page} page */
function list(page) {
  const consumers = table(page, {
    id: 'all-consumers',
    label: 'consumers',
    key: (/** @type {ConsumerRow} */ one) => `${one.channel_details?.name} ${one.consumer_tag} ${one.queue?.name}`,
    path: () => page.within('consumers'),
    // Other brokers return this list unpaginated, and its rows have no `name` to filter by.
    fields: page.leveret ? FIELDS : undefined,
    columns: [
      { id: 'queue.vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'queue.name', label: 'Queue', show: ({ queue }) => queue?.name && link(to.queue(queue.vhost, queue.name), queue.name) },
      { id: 'consumer_tag', label: 'Consumer tag', show: (one) => h('code', one.consumer_tag) },
      {
        id: 'channel_details.name',
        label: 'Channel',
        show: ({ channel_details: channel }) => channel?.name && link(channelRoute(channel), wrappedName(channel.name)),
      },
      { id: 'channel_details.user', label: 'User name' },
      { id: 'channel_details.node', label: 'Node', hidden: true },
      { id: 'active', label: 'Active', show: (one) => (one.active ? badge('active', 'good') : badge(one.activity_status ?? 'waiting')) },
      { id: 'ack_required', label: 'Ack required', hidden: true, show: (one) => (one.ack_required ? 'yes' : 'no') },
      { id: 'exclusive', label: 'Exclusive', hidden: true, show: (one) => (one.exclusive ? 'yes' : 'no') },
      { id: 'prefetch_count', label: 'Prefetch', number: true },
      ...lagColumns(page),
      { id: 'arguments', label: 'Arguments', fixed: false, show: (one) => args(one.arguments) },
    ],
    empty: empty(
      'No consumers.',
      h('p', { class: 'hint' }, 'Messages stay in their queues until a client consumes them. See ', link('#/queues', 'Queues'), '.'),
    ),
  });
  return async () => [h('h1', 'Consumers'), await consumers.load(), incompleteList(page)];
}
