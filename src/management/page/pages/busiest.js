// The queues, connections and channels with the highest load. This page replaces RabbitMQ's `top` plugin, whose list of Erlang processes
// gives the same information only to users who know its internals.
import { path } from '../lib/api.js';
import { h } from '../lib/dom.js';
import { bytes, pick, rate } from '../lib/format.js';
import { empty, link, section, to } from '../lib/components.js';
import { incompleteList } from '../lib/outage.js';
import { countsBadge } from '../lib/partitions.js';
import { notLoaded } from '../lib/secondary.js';
import { table } from '../lib/table.js';
import { wrappedName } from './channels.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @import { Column } from '../lib/table.js' */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Busiest', href: '#/top', group: 'Cluster', order: 40, tag: 'monitoring' }],
  // RabbitMQ's plugin has a page for each node, and one for its ETS tables.
  routes: { '#/top': busiest, '#/top/:node': busiest, '#/top/:node/:count': busiest },
};

const SHOWN = 10;

/** @param {unknown} value bytes per second */
const byteRate = (value) => (typeof value === 'number' ? `${bytes(value)}/s` : '–');

/** @param {string} id @param {string} label @param {(value: unknown) => string} [format] @returns {Column} */
const numberColumn = (id, label, format) => ({ id, label, number: true, format });

/** @type {Column<QueueRow>} */
const QUEUE = {
  id: 'name',
  label: 'Queue',
  show: (queue) => [link(to.queue(queue.vhost, queue.name), queue.name), ' ', countsBadge(queue)],
};
/** @type {Column<ConnectionRow>} */
const CONNECTION = {
  id: 'name',
  label: 'Connection',
  show: (one) => link(to.connection(one.name), one.user_provided_name || wrappedName(one.name)),
};

/** The top lists. @type {{ id: string, title: string, list: string, sort: string, columns: Column<QueueRow & ConnectionRow>[] }[]} */
const LISTS = [
  {
    id: 'incoming',
    title: 'Queues by publish rate',
    list: 'queues',
    sort: 'message_stats.publish_details.rate',
    columns: [QUEUE, numberColumn('message_stats.publish_details.rate', 'Incoming', rate), numberColumn('messages', 'Messages')],
  },
  {
    id: 'outgoing',
    title: 'Queues by delivery rate',
    list: 'queues',
    sort: 'message_stats.deliver_get_details.rate',
    columns: [QUEUE, numberColumn('message_stats.deliver_get_details.rate', 'Deliver / get', rate), numberColumn('consumers', 'Consumers')],
  },
  {
    id: 'largest',
    title: 'Queues by size',
    list: 'queues',
    sort: 'message_bytes',
    columns: [QUEUE, numberColumn('message_bytes', 'Bytes', bytes), numberColumn('messages', 'Messages')],
  },
  {
    id: 'received',
    title: 'Connections by incoming traffic',
    list: 'connections',
    sort: 'recv_oct_details.rate',
    columns: [CONNECTION, { id: 'user', label: 'User name' }, numberColumn('recv_oct_details.rate', 'From client', byteRate)],
  },
  {
    id: 'sent',
    title: 'Connections by outgoing traffic',
    list: 'connections',
    sort: 'send_oct_details.rate',
    columns: [CONNECTION, { id: 'user', label: 'User name' }, numberColumn('send_oct_details.rate', 'To client', byteRate)],
  },
];

/** @param {Page} page */
function busiest(page) {
  const tables = LISTS.map(({ id, list, columns }) =>
    table(page, { id: `busiest-${id}`, label: list, search: false, columns, empty: empty('No activity.') }),
  );
  /** @param {string} list */
  const where = (list) => (list === 'connections' && page.vhost ? path`vhosts/${page.vhost}/connections` : page.within(list));
  return async () => {
    const responses = await Promise.all(
      LISTS.map(({ title, list, sort }) =>
        page.secondary(title.toLowerCase(), () => page.api.get(where(list), { page: 1, page_size: SHOWN, sort, sort_reverse: true })),
      ),
    );
    return [
      h('h1', 'Busiest'),
      h(
        'p',
        { class: 'hint' },
        'The queues and connections with the highest load right now. For resource usage, see ',
        link('#/nodes', 'Nodes'),
        '. For slow consumers, see ',
        link('#/consumers', 'Consumers'),
        '.',
      ),
      LISTS.map(({ id, title, list, sort }, at) => {
        const rows = responses[at]?.items.filter((/** @type {QueueRow | ConnectionRow} */ row) => Number(pick(row, sort)) > 0);
        return section(
          `busiest-${id}`,
          title,
          rows ? [tables[at].show(rows), list === 'connections' && incompleteList(page)] : notLoaded(),
        );
      }),
    ];
  };
}
