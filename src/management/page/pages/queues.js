// Queues and streams: the list, and one queue with its details and actions.
import { path } from '../lib/api.js';
import { bindings } from '../lib/bindings.js';
import { charts, counterSeries } from '../lib/chart.js';
import { channelRoute, lagColumns } from '../lib/consumers.js';
import { addQueueForm } from '../lib/declare.js';
import { act, actEach, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { bytes, COUNT_HELP, countOf, date, number, plural, rate, storedMessages, sum } from '../lib/format.js';
import { moveCounterField, trackTransfer } from '../lib/transfer.js';
import { publishForm, messageCard } from '../lib/message.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { incompleteList, knownQueueFields } from '../lib/outage.js';
import { countsBadge, countsNotice, minorityNotice, partitionsSection } from '../lib/partitions.js';
import { pauseControls } from '../lib/pause.js';
import { confirmPurge, purge } from '../lib/purge.js';
import { destinationField, requireQueue, mayPublish, queueTabs, subscriptionNote } from '../lib/queue.js';
import { notLoaded } from '../lib/secondary.js';
import { settings } from '../lib/settings.js';
import { streamSections, supportsStreamProtocol } from '../lib/streams.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Queues and Streams', href: '#/queues', order: 40, key: 'q' }],
  routes: { '#/queues': list, '#/queues/:vhost/:name': queuePage },
};

/** The abbreviations of queue arguments in the Features column. @type {Record<string, string>} */
const ABBREVIATIONS = {
  'x-message-ttl': 'TTL',
  'x-expires': 'Exp',
  'x-max-length': 'Lim',
  'x-max-length-bytes': 'Lim B',
  'x-overflow': 'Ovfl',
  'x-dead-letter-exchange': 'DLX',
  'x-dead-letter-routing-key': 'DLK',
  'x-max-priority': 'Pri',
  'x-single-active-consumer': 'SAC',
  'x-delivery-limit': 'DL',
  'x-max-age': 'Age',
};

/** The queue fields that search conditions can use. */
const FIELDS = {
  name: 'name',
  vhost: 'vhost',
  type: 'type',
  state: 'state',
  node: 'node',
  policy: 'policy',
  consumers: 'consumers',
  ready: 'messages_ready',
  unacked: 'messages_unacknowledged',
  delayed: 'messages_delayed',
  messages: 'messages',
  bytes: 'message_bytes',
  incoming: 'message_stats.publish_details.rate',
  redelivered: 'message_stats.redeliver_details.rate',
};
/** Subscription queues never have consumers, because the broker delivers their messages. @type {import('../lib/views.js').SavedView[]} */
const VIEWS = [
  { name: 'All queues', view: { pattern: '', sort: '', reverse: false } },
  {
    name: 'Ready messages, no consumers',
    view: { pattern: 'ready>0 consumers=0 name!~subscription:', sort: 'messages_ready', reverse: true },
  },
  { name: 'Unused and empty', view: { pattern: 'messages=0 delayed=0 consumers=0 name!~subscription:' } },
  { name: 'With redeliveries', view: { pattern: 'redelivered>0', sort: 'messages', reverse: true } },
];

/** @param {string} state */
const stateOf = (state) =>
  badge(state, ['running', 'idle'].includes(state) ? '' : ['flow', 'minority', 'paused'].includes(state) ? 'warn' : 'bad');

/** Shows that a delivery limit holds messages back. @param {QueueRow} queue */
const limitBadge = ({ limited_by: limit }) =>
  limit && h('span', { 'data-testid': 'limited', title: `Ready messages wait for ${limit}` }, badge('limited', ''));

/** The arguments that have no abbreviation. @param {QueueRow} queue */
const otherArguments = (queue) =>
  Object.entries(queue.arguments ?? {})
    .filter(([key]) => key !== 'x-queue-type' && !ABBREVIATIONS[key])
    .map(([key, value]) => `${key}: ${value}`)
    .join(', ');

/** @param {QueueRow} queue */
const features = (queue) => [
  queue.subscription && badge('Sub', '', `the backlog of a subscription to topic ${queue.subscription.topic}`),
  queue.durable && badge('D', '', 'durable'),
  queue.auto_delete && badge('AD', '', 'auto-delete'),
  queue.exclusive && badge('Excl', '', 'exclusive: owned by one connection'),
  Object.entries(queue.arguments ?? {})
    .filter(([key]) => ABBREVIATIONS[key])
    .map(([key, value]) => badge(ABBREVIATIONS[key], '', `${key}: ${value}`)),
  otherArguments(queue) && badge('Args', '', otherArguments(queue)),
];

/** The question before an action on the selected queues. @param {string} verb @param {QueueRow[]} queues */
function bulkQuestion(verb, queues) {
  const action = `${verb} ${plural(queues.length, 'queue')}`;
  const first = queues.slice(0, 8).map((queue) => queue.name);
  const names = first.join(', ') + (queues.length > first.length ? ` and ${number(queues.length - first.length)} more` : '');
  return { title: `${action}?`, action, names, type: queues.length > 20 ? String(queues.length) : undefined };
}

/** @param {Page} page */
function list(page) {
  /** @param {QueueRow[]} chosen */
  const purgeAll = async (chosen) => {
    const choice = await confirmPurge(chosen, bulkQuestion('Purge', chosen));
    if (!choice) return false;
    return actEach(
      chosen,
      (queue) => purge(page, queue, choice),
      (count) => `${count} purged.`,
    );
  };
  /** @param {QueueRow[]} chosen */
  const deleteAll = async (chosen) => {
    const { names, ...question } = bulkQuestion('Delete', chosen);
    const text = [
      h('p', `This deletes ${names}, with `, h('strong', countOf(sum(chosen.map(storedMessages)), 'message')), '.'),
      chosen.some((queue) => queue.counts_partial) && h('p', 'This number may leave out the messages in unavailable partitions.'),
      minorityNotice(chosen),
    ];
    if (!(await confirm({ ...question, text }))) return false;
    return actEach(
      chosen,
      (queue) => page.api.delete(path`queues/${queue.vhost}/${queue.name}`),
      (count) => `${count} deleted.`,
    );
  };
  const queues = table(page, {
    id: 'queues',
    label: 'queues',
    path: () => page.within('queues'),
    prepare: knownQueueFields,
    fields: FIELDS,
    views: VIEWS,
    narrow: ['name', 'messages_ready', 'messages_unacknowledged', 'messages', 'messages_delayed'],
    empty: empty(
      'There are no queues yet.',
      h('p', { class: 'hint' }, 'Applications usually declare their queues. You can also add one below.'),
    ),
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'name', label: 'Name', show: (queue) => link(to.queue(queue.vhost, queue.name), queue.name) },
      { id: 'node', label: 'Node', hidden: true },
      { id: 'type', label: 'Type' },
      { id: 'arguments', label: 'Features', fixed: false, value: (queue) => JSON.stringify(queue.arguments), show: features },
      { id: 'policy', label: 'Policy', show: (queue) => queue.policy && link(to.policy(queue.vhost, queue.policy), queue.policy) },
      { id: 'consumers', label: 'Consumers', number: true },
      { id: 'consumer_capacity', label: 'Consumer capacity', number: true, hidden: true, format: percent },
      { id: 'state', label: 'State', show: (queue) => [stateOf(queue.state), limitBadge(queue), countsBadge(queue)] },
      { id: 'messages_ready', label: 'Ready', title: COUNT_HELP.ready, group: 'Messages', number: true },
      { id: 'messages_unacknowledged', label: 'Unacked', title: COUNT_HELP.unacked, group: 'Messages', number: true },
      { id: 'messages', label: 'Total', title: COUNT_HELP.total, group: 'Messages', number: true },
      ...(page.leveret
        ? [{ id: 'messages_delayed', label: 'Delayed', title: COUNT_HELP.delayed, group: 'Messages', number: true, sparse: true }]
        : []),
      { id: 'messages_ram', label: 'In memory', group: 'Messages', number: true, hidden: true },
      { id: 'messages_persistent', label: 'Persistent', group: 'Messages', number: true, hidden: true },
      {
        id: 'message_bytes',
        label: 'Bytes',
        title: 'Total size of the message bodies',
        group: 'Messages',
        number: true,
        format: bytes,
        hidden: true,
      },
      { id: 'message_bytes_ready', label: 'Bytes ready', group: 'Messages', number: true, format: bytes, hidden: true },
      { id: 'message_bytes_unacknowledged', label: 'Bytes unacked', group: 'Messages', number: true, format: bytes, hidden: true },
      {
        id: 'message_stats.publish_details.rate',
        label: 'Incoming',
        title: 'Messages routed to the queue per second',
        group: 'Message rates',
        number: true,
        format: rate,
      },
      {
        id: 'message_stats.deliver_get_details.rate',
        label: 'Deliver / get',
        title: 'Messages delivered to consumers or fetched with basic.get per second',
        group: 'Message rates',
        number: true,
        format: rate,
      },
      {
        id: 'message_stats.redeliver_details.rate',
        label: 'Redelivered',
        group: 'Message rates',
        number: true,
        format: rate,
        hidden: true,
      },
      {
        id: 'message_stats.ack_details.rate',
        label: 'Ack',
        title: 'Messages acknowledged per second',
        group: 'Message rates',
        number: true,
        format: rate,
      },
    ],
    actions: [
      {
        label: 'Purge',
        allowed: ({ vhost, name, type }) => type !== 'stream' && page.may('read', vhost, name),
        run: purgeAll,
      },
      {
        label: 'Delete',
        danger: true,
        allowed: ({ vhost, name }) => page.may('configure', vhost, name),
        run: deleteAll,
      },
    ],
  });
  const add = [addQueueForm(page), supportsStreamProtocol(page) && h('p', link('#/stream/super-streams', 'Add a super stream'))];
  return async () => [
    h('h1', 'Queues and Streams'),
    await queues.load(),
    page.vhosts.some((vhost) => page.may('configure', vhost)) && section('add-queue', 'Add a new queue', add, { open: false }),
  ];
}

/** @param {unknown} share */
const percent = (share) => (typeof share === 'number' ? `${Math.round(share * 100)}%` : '–');

const RATES = counterSeries('publish', 'deliver', 'deliver_no_ack', 'ack', 'redeliver', 'get', 'get_no_ack', 'get_empty');

/** @param {Page} page */
function queuePage(page) {
  const { vhost, name } = page.params;
  const at = path`queues/${vhost}/${name}`;
  const chart = charts(page, 'basic', { name, at, href: to.queue(vhost, name) });
  const bound = bindings(page, { vhost, name, kind: 'queue', end: 'destination' });
  const publish = publishForm(page, { vhost, queue: name });
  const get = getMessagesPanel(page, at);
  const move = page.user.can('policymaker') && movePanel(page, vhost, name);
  const consumers = consumerTable(page);
  const partitions = partitionsSection(page);
  const streamClients = streamSections(page, vhost, name);

  const purgeQueue = async () => {
    // Load the current counts, because those from the last refresh may be stale.
    const queue = knownQueueFields(await page.api.get(at));
    const choice = await confirmPurge([queue], { title: `Purge ${name}?`, names: name, action: 'Purge messages' });
    if (choice) await act(() => purge(page, queue, choice), `Queue ${name} purged.`);
    page.refresh();
  };
  const remove = async () => {
    const queue = knownQueueFields(await page.api.get(at));
    const text = [
      h('p', `This deletes ${name}, with its bindings and `, h('strong', countOf(storedMessages(queue), 'message')), '.'),
      queue.counts_partial && h('p', 'The messages in its unavailable partition will also be lost.'),
      minorityNotice([queue]),
      queue.consumers > 0 && h('p', `${plural(queue.consumers, 'consumer')} will be cancelled.`),
    ];
    // An unknown count calls for the same care as a large one.
    const type = storedMessages(queue) <= 1000 && !queue.counts_partial && queue.state !== 'minority' ? undefined : name;
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: 'Delete queue', type })) &&
      (await act(() => page.api.delete(at), `Queue ${name} deleted.`))
    )
      page.go('#/queues');
  };

  return async () => {
    const [queue, binds, moving] = await Promise.all([
      page.api.get(at, chart.query('lengths', 'msg_rates')).then(knownQueueFields),
      page.secondary('bindings', () => page.api.get(`${at}/bindings`)),
      move && move(),
    ]);
    const stats = queue.message_stats ?? {};
    const stream = queue.type === 'stream';
    const canConsume = !stream && page.may('read', vhost, name);
    const canDelete = page.may('configure', vhost, name);
    const pause = pauseControls(page, queue);
    const badges = [badge(queue.type), stateOf(queue.state), limitBadge(queue)];
    return [
      h('p', { class: 'crumbs' }, link('#/queues', 'Queues and Streams'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name), ...badges, pause.button, chart.selector()),
      queueTabs(page, queue),
      pause.notice,
      countsNotice(queue),
      subscriptionNote(queue),
      h('div', { class: 'charts' }, chart.lengths(queue), chart.rates(stats, RATES)),
      section('queue-details', 'Details', details(page, queue)),
      partitions(queue),
      settings(page, queue),
      (!queue.subscription || queue.consumers > 0) &&
        section('queue-consumers', 'Consumers', [incompleteList(page), consumers.show(queue.consumer_details ?? [])], {
          count: incompleteList(page) ? undefined : (queue.consumer_details?.length ?? 0),
        }),
      stream && supportsStreamProtocol(page) && (await streamClients()),
      section('queue-bindings', 'Bindings', binds ? bound.show(binds) : notLoaded(), { open: false, count: binds?.length }),
      mayPublish(page, vhost) && section('queue-publish', 'Publish message', publish, { open: false }),
      canConsume && section('queue-get', 'Get messages', get.show(queue), { open: false }),
      move && canConsume && mayPublish(page, vhost) && section('queue-move', 'Move messages', moving, { open: false }),
      (canConsume || canDelete) &&
        section(
          'queue-delete',
          !canConsume ? 'Delete' : canDelete ? 'Purge and delete' : 'Purge',
          h(
            'div',
            { class: 'buttons' },
            canConsume && h('button', { 'data-testid': 'purge', onclick: () => act(purgeQueue) }, 'Purge messages'),
            canDelete && h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete queue'),
          ),
          { open: false },
        ),
    ];
  };
}

/** @param {Page} page @param {QueueRow & { idle_since?: string }} queue only RabbitMQ reports `idle_since` */
const details = (page, queue) =>
  h(
    'div',
    { class: 'columns' },
    facts([
      ['Features', features(queue)],
      ['Arguments', args(queue.arguments)],
      ['Policy', queue.policy && link(to.policy(queue.vhost, queue.policy), queue.policy)],
      ['Operator policy', queue.operator_policy],
      [
        'Effective policy definition',
        args(queue.effective_policy_definition),
        'The keys of the user policy and the operator policy, merged.',
      ],
      [
        'Delivery limit',
        queue.delivery_limit !== undefined && String(queue.delivery_limit),
        'Failed deliveries after which a message is dropped or dead-lettered.',
      ],
      ['Node', queue.node && link(to.node(queue.node), queue.node)],
      ['Leader', queue.leader !== queue.node && queue.leader],
      ['Online', queue.online?.length > 0 && `${queue.online.length} of ${queue.members?.length}: ${queue.online.join(', ')}`],
      ['Exclusive owner', queue.owner_pid_details?.name && link(to.connection(queue.owner_pid_details.name), queue.owner_pid_details.name)],
    ]),
    facts([
      [
        'Publishers',
        queue.publishers !== undefined && h('span', { 'data-testid': 'publishers' }, number(queue.publishers)),
        page.leveret ? 'Open AMQP connections that have published to this queue.' : 'Channels that have published to this queue.',
      ],
      ['Consumers', number(queue.consumers)],
      [
        'Consumer capacity',
        h('span', { 'data-testid': 'capacity' }, percent(queue.consumer_capacity ?? queue.consumer_utilisation)),
        page.leveret
          ? 'The share of active consumers that can take a message now. A consumer cannot if it has reached its prefetch limit, or is stuck: ' +
            'it has held a message for over a minute and acknowledges nothing.'
          : 'The fraction of the time that the queue can deliver messages to consumers immediately. ' +
            'Below 100%, add consumers or raise their prefetch count.',
      ],
      ['Messages delayed', queue.messages_delayed !== undefined && number(queue.messages_delayed), COUNT_HELP.delayed],
      ['Messages persistent', number(queue.messages_persistent)],
      [
        'Retained for rewind',
        queue.messages_retained > 0 && number(queue.messages_retained),
        'Messages that a rewind can reach, including those not yet consumed.',
      ],
      ['Message body bytes', bytes(queue.message_bytes), 'Total size of the bodies of ready and unacknowledged messages.'],
      ['Bytes ready', bytes(queue.message_bytes_ready)],
      ['Bytes unacked', bytes(queue.message_bytes_unacknowledged)],
      [
        'Disk space',
        queue.disk_bytes?.total > 0 &&
          `${bytes(queue.disk_bytes.total)} (${bytes(queue.disk_bytes.live)} live, ${bytes(queue.disk_bytes.reclaimable)} reclaimable)`,
        'The queue’s share of its broker set’s files, on each replica.',
      ],
      ['Process memory', queue.memory > 0 && bytes(queue.memory)],
      ['Idle since', queue.idle_since && date(queue.idle_since)],
    ]),
  );

/** @param {Page} page */
const consumerTable = (page) =>
  table(page, {
    id: 'consumers',
    label: 'consumers',
    search: false,
    key: (/** @type {ConsumerRow} */ one) => `${one.channel_details?.name} ${one.consumer_tag}`,
    columns: [
      {
        id: 'channel_details.name',
        label: 'Channel',
        show: (one) => one.channel_details?.name && link(channelRoute(one.channel_details), one.channel_details.name),
      },
      { id: 'consumer_tag', label: 'Consumer tag', show: (one) => h('code', one.consumer_tag) },
      { id: 'channel_details.user', label: 'User', hidden: true },
      { id: 'ack_required', label: 'Ack required', show: (one) => (one.ack_required ? 'yes' : 'no') },
      { id: 'exclusive', label: 'Exclusive', sparse: true, show: (one) => (one.exclusive ? 'yes' : 'no') },
      { id: 'prefetch_count', label: 'Prefetch', number: true },
      ...lagColumns(page),
      { id: 'active', label: 'Active', show: (one) => (one.active ? badge('active', 'good') : badge(one.activity_status ?? 'waiting')) },
      { id: 'arguments', label: 'Arguments', fixed: false, show: (one) => args(one.arguments) },
    ],
    empty: empty(
      'No consumers were found.',
      h('p', { class: 'hint' }, 'Clients that poll, with basic.get or over HTTP, are not listed here.'),
    ),
  });

/** @param {Page} page @param {string} at */
function getMessagesPanel(page, at) {
  /** @type {MessageRow[] | null} */
  let fetched = null;
  const getForm = form({
    id: 'get',
    submit: 'Get messages',
    keep: true,
    fields: [
      {
        name: 'ackmode',
        label: 'Ack mode',
        kind: 'select',
        hint: 'Getting a message counts as a delivery. Requeued messages are marked as redelivered.',
        options: [
          ['ack_requeue_true', 'Nack message, requeue true'],
          ['ack_requeue_false', 'Automatic ack (removes the messages)'],
          ['reject_requeue_true', 'Reject, requeue true'],
          ['reject_requeue_false', 'Reject, requeue false (dropped or dead-lettered)'],
        ],
      },
      {
        name: 'encoding',
        label: 'Encoding',
        kind: 'select',
        options: [
          ['auto', 'Auto string / base64'],
          ['base64', 'base64'],
        ],
        hint: 'Auto shows UTF-8 as text and anything else as base64.',
      },
      {
        name: 'count',
        label: 'Messages',
        kind: 'number',
        value: '1',
        required: true,
        check: (count) => (count < 1 ? 'The number of messages must be at least 1.' : undefined),
      },
    ],
    send: async ({ ackmode, encoding, count }) => {
      const removes = ackmode.endsWith('false');
      if (
        removes &&
        !(await confirm({
          title: 'Remove messages from the queue?',
          text: `Up to ${plural(count, 'message')} will be permanently removed from the queue.`,
          action: 'Get and remove',
        }))
      )
        return;
      fetched = await page.api.post(`${at}/get`, { ackmode, encoding, count, truncate: 50_000 });
      page.refresh();
    },
  });
  /** @param {QueueRow} queue */
  const nothing = (queue) => empty(queue.paused ? 'The queue is paused.' : 'The queue is empty.');
  return {
    show: (/** @type {QueueRow} */ queue) => [getForm, fetched && (fetched.length === 0 ? nothing(queue) : fetched.map(messageCard))],
  };
}

/** @param {Page} page @param {string} vhost @param {string} name */
function movePanel(page, vhost, name) {
  const transfer = trackTransfer(page, vhost, `Move from ${name}`);
  const moveForm = form({
    id: 'move',
    submit: 'Move messages',
    fields: [
      destinationField(page, vhost, name, {
        hint: 'A temporary shovel moves the messages that are ready now. Consumers may receive some of them first.',
      }),
      moveCounterField(page),
    ],
    send: async ({ to: destination, counted }) => {
      // Check first, because a shovel would declare a queue with a mistyped name.
      await requireQueue(page, vhost, destination);
      const uri = `amqp:///${encodeURIComponent(vhost)}`;
      await transfer.start({
        'src-uri': uri,
        'src-queue': name,
        'src-protocol': 'amqp091',
        'src-prefetch-count': 1000,
        'src-delete-after': 'queue-length',
        'dest-uri': uri,
        'dest-queue': destination,
        'dest-protocol': 'amqp091',
        'dest-add-forward-headers': false,
        'ack-mode': 'on-confirm',
        ...(counted ? { 'dest-add-count-header': true } : {}),
      });
      return ['Moving messages to ', link(to.queue(vhost, destination), destination), '.'];
    },
  });
  return async () => {
    // Poll only after a move has started, because other brokers may not have the shovel plugin.
    const {
      running,
      summary,
      shown: progress,
    } = transfer.wasStarted() ? await transfer.poll() : { running: false, summary: '', shown: false };
    return [progress, summary && h('p', { role: 'status', 'data-testid': 'moved' }, h('strong', summary)), !running && moveForm];
  };
}
