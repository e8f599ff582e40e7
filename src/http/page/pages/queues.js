// Queues and streams: the list, and one queue with all that can be done with it.
import { path } from '../lib/api.js';
import { bindings } from '../lib/bindings.js';
import { charts, flows } from '../lib/chart.js';
import { lag } from '../lib/consumers.js';
import { act, actEach, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { bytes, date, number, plural, rate } from '../lib/format.js';
import { counting, journey } from '../lib/journey.js';
import { publisher, shown } from '../lib/message.js';
import { args, badge, empty, facts, link, section, to } from '../lib/parts.js';
import { another, exists, parts } from '../lib/queue.js';
import { notLoaded } from '../lib/secondary.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Queues and Streams', href: '#/queues', order: 40, key: 'q' }],
  routes: { '#/queues': list, '#/queues/:vhost/:name': one },
};

/** Arguments as the list's short marks. @type {Record<string, string>} */
const MARKS = {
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

/** What a search may ask of a queue. */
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
  messages: 'messages',
  bytes: 'message_bytes',
  incoming: 'message_stats.publish_details.rate',
  redelivered: 'message_stats.redeliver_details.rate',
};
/** @type {import('../lib/views.js').Kept[]} */
const VIEWS = [
  { name: 'All queues', view: { pattern: '', sort: '', reverse: false } },
  { name: 'Messages wait, nobody consumes', view: { pattern: 'ready>0 consumers=0', sort: 'messages_ready', reverse: true } },
  { name: 'Unused and empty', view: { pattern: 'messages=0 consumers=0' } },
  { name: 'Delivered again and again', view: { pattern: 'redelivered>0', sort: 'messages', reverse: true } },
];

const CLASSIC = 1;
const QUORUM = 2;
const STREAM = 4;
const QUEUE = CLASSIC | QUORUM;

/** @type {[number, import('../lib/form.js').Argument][]} */
const ARGUMENTS = [
  [QUEUE, { key: 'x-expires', label: 'Auto expire', type: 'number', help: 'milliseconds without use after which the queue is deleted' }],
  [QUEUE, { key: 'x-message-ttl', label: 'Message TTL', type: 'number', help: 'milliseconds a message waits at most' }],
  [
    QUEUE,
    {
      key: 'x-overflow',
      label: 'Overflow behaviour',
      value: 'reject-publish',
      help: 'drop-head, reject-publish or reject-publish-dlx, when the queue is full',
    },
  ],
  [
    QUEUE,
    {
      key: 'x-single-active-consumer',
      label: 'Single active consumer',
      type: 'boolean',
      help: 'one consumer gets messages, the others stand by',
    },
  ],
  [QUEUE, { key: 'x-dead-letter-exchange', label: 'Dead letter exchange', help: 'where rejected and expired messages go' }],
  [
    QUEUE,
    { key: 'x-dead-letter-routing-key', label: 'Dead letter routing key', help: 'their new routing key; otherwise they keep their own' },
  ],
  [QUEUE, { key: 'x-max-length', label: 'Max length', type: 'number', help: 'ready messages' }],
  [QUEUE | STREAM, { key: 'x-max-length-bytes', label: 'Max length bytes', type: 'number', help: 'bytes of ready messages' }],
  [
    QUORUM,
    {
      key: 'x-delivery-limit',
      label: 'Delivery limit',
      type: 'number',
      help: 'failed deliveries after which a message is dropped or dead-lettered; -1 is none',
    },
  ],
  [QUORUM, { key: 'x-quorum-initial-group-size', label: 'Initial cluster size', type: 'number', help: 'replicas' }],
  [QUORUM, { key: 'x-dead-letter-strategy', label: 'Dead letter strategy', value: 'at-least-once', help: 'at-most-once or at-least-once' }],
  [CLASSIC, { key: 'x-max-priority', label: 'Maximum priority', type: 'number', value: '10', help: 'the highest priority, up to 255' }],
  [STREAM, { key: 'x-max-age', label: 'Max time retention', value: '7D', help: 'a number and Y, M, D, h, m or s' }],
  [STREAM, { key: 'x-stream-max-segment-size-bytes', label: 'Max segment size in bytes', type: 'number', help: 'of files on disk' }],
  [QUEUE | STREAM, { key: 'x-queue-leader-locator', label: 'Leader locator', value: 'balanced', help: 'client-local or balanced' }],
];

/** @param {string} state */
const stateOf = (state) => badge(state, ['running', 'idle'].includes(state) ? '' : ['flow', 'minority'].includes(state) ? 'warn' : 'bad');

/** The arguments that have no mark of their own. @param {any} queue */
const others = (queue) =>
  Object.entries(queue.arguments ?? {})
    .filter(([key]) => key !== 'x-queue-type' && !MARKS[key])
    .map(([key, value]) => `${key}: ${value}`)
    .join(', ');

/** @param {any} queue */
const features = (queue) => [
  queue.durable && badge('D', '', 'durable'),
  queue.auto_delete && badge('AD', '', 'auto-delete'),
  queue.exclusive && badge('Excl', '', 'exclusive: of one connection'),
  Object.entries(queue.arguments ?? {})
    .filter(([key]) => MARKS[key])
    .map(([key, value]) => badge(MARKS[key], '', `${key}: ${value}`)),
  others(queue) && badge('Args', '', others(queue)),
];

/** @param {Page} page */
function list(page) {
  /** @param {string} title @param {(queue: any) => string} where @param {string} done */
  const bulk = (title, where, done) => async (/** @type {any[]} */ queues) => {
    const messages = queues.reduce((sum, queue) => sum + (queue.messages ?? 0), 0);
    const names =
      queues
        .slice(0, 8)
        .map((queue) => queue.name)
        .join(', ') + (queues.length > 8 ? ` and ${number(queues.length - 8)} more` : '');
    const text = [h('p', names), h('p', h('strong', plural(messages, 'message')), ' will be lost.')];
    if (
      !(await confirm({
        title: `${title} ${plural(queues.length, 'queue')}?`,
        text,
        action: `${title} ${plural(queues.length, 'queue')}`,
        type: queues.length > 20 ? String(queues.length) : undefined,
      }))
    )
      return false;
    return actEach(
      queues,
      (queue) => page.api.delete(where(queue)),
      (count) => `${count} ${done}.`,
    );
  };
  const queues = table(page, {
    id: 'queues',
    label: 'queues',
    path: () => page.within('queues'),
    fields: FIELDS,
    views: VIEWS,
    empty: empty('There are no queues yet.', h('p', { class: 'hint' }, 'Applications declare theirs when they start; or add one below.')),
    columns: [
      { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' },
      { id: 'name', label: 'Name', show: (queue) => link(to.queue(queue.vhost, queue.name), queue.name) },
      { id: 'node', label: 'Node', hidden: true },
      { id: 'type', label: 'Type' },
      { id: 'arguments', label: 'Features', fixed: false, value: (queue) => JSON.stringify(queue.arguments), show: features },
      { id: 'policy', label: 'Policy', show: (queue) => queue.policy && link(to.policy(queue.vhost, queue.policy), queue.policy) },
      { id: 'consumers', label: 'Consumers', number: true },
      {
        id: 'consumer_capacity',
        label: 'Capacity',
        title: 'Consumer capacity: how much of the time consumers could take more',
        number: true,
        hidden: true,
        format: percent,
      },
      { id: 'state', label: 'State', show: (queue) => stateOf(queue.state) },
      { id: 'messages_ready', label: 'Ready', group: 'Messages', number: true },
      { id: 'messages_unacknowledged', label: 'Unacked', group: 'Messages', number: true },
      { id: 'messages', label: 'Total', group: 'Messages', number: true },
      { id: 'messages_ram', label: 'In memory', group: 'Messages', number: true, hidden: true },
      { id: 'messages_persistent', label: 'Persistent', group: 'Messages', number: true, hidden: true },
      { id: 'message_bytes', label: 'Bytes', title: 'Bytes of all messages', group: 'Messages', number: true, format: bytes, hidden: true },
      { id: 'message_bytes_ready', label: 'Bytes ready', group: 'Messages', number: true, format: bytes, hidden: true },
      { id: 'message_bytes_unacknowledged', label: 'Bytes unacked', group: 'Messages', number: true, format: bytes, hidden: true },
      { id: 'message_stats.publish_details.rate', label: 'Incoming', group: 'Message rates', number: true, format: rate },
      { id: 'message_stats.deliver_get_details.rate', label: 'Deliver / get', group: 'Message rates', number: true, format: rate },
      {
        id: 'message_stats.redeliver_details.rate',
        label: 'Redelivered',
        group: 'Message rates',
        number: true,
        format: rate,
        hidden: true,
      },
      { id: 'message_stats.ack_details.rate', label: 'Ack', group: 'Message rates', number: true, format: rate },
    ],
    actions: [
      { label: 'Purge', run: bulk('Purge', (queue) => path`queues/${queue.vhost}/${queue.name}/contents`, 'purged') },
      { label: 'Delete', danger: true, run: bulk('Delete', (queue) => path`queues/${queue.vhost}/${queue.name}`, 'deleted') },
    ],
  });
  const add = addition(page);
  return async () => [h('h1', 'Queues and Streams'), await queues.load(), section('add-queue', 'Add a new queue', add, { open: false })];
}

/** @param {unknown} share */
const percent = (share) => (typeof share === 'number' ? `${Math.round(share * 100)}%` : '–');

/** @param {Page} page */
function addition(page) {
  /** @param {import('../lib/form.js').Values} values */
  const kind = ({ type }) => ({ quorum: QUORUM, stream: STREAM })[/** @type {string} */ (type)] ?? CLASSIC;
  const nodes = [...new Set((page.overview.listeners ?? []).map((/** @type {any} */ one) => one.node))];
  return form({
    id: 'add-queue',
    submit: 'Add queue',
    fields: [
      { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: page.vhost || page.vhosts[0] },
      {
        name: 'type',
        label: 'Type',
        kind: 'select',
        options: [
          ['', 'Default for virtual host'],
          ['classic', 'Classic'],
          ['quorum', 'Quorum'],
          ['stream', 'Stream'],
        ],
      },
      {
        name: 'name',
        label: 'Name',
        required: true,
        check: (name) => (new TextEncoder().encode(name).length > 255 ? 'Name has more than 255 bytes.' : undefined),
      },
      {
        name: 'durable',
        label: 'Durability',
        kind: 'select',
        options: [
          ['true', 'Durable'],
          ['false', 'Transient'],
        ],
        when: (values) => kind(values) === CLASSIC && values.type !== '',
      },
      {
        name: 'auto_delete',
        label: 'Auto delete',
        kind: 'select',
        options: [
          ['false', 'No'],
          ['true', 'Yes'],
        ],
        when: (values) => kind(values) === CLASSIC && values.type !== '',
        hint: 'Deleted when its last consumer leaves.',
      },
      {
        name: 'node',
        label: 'Node',
        kind: 'select',
        options: [['', 'Any'], .../** @type {string[]} */ (nodes)],
        when: () => nodes.length > 1,
      },
      {
        name: 'arguments',
        label: 'Arguments',
        kind: 'arguments',
        hints: (values) => ARGUMENTS.filter(([kinds]) => kinds & kind(values)).map(([, argument]) => argument),
      },
    ],
    send: async ({ vhost, type, name, durable = 'true', auto_delete = 'false', node, arguments: given }) => {
      const all = type ? { 'x-queue-type': type, ...given } : given;
      await page.api.put(path`queues/${vhost}/${name}`, {
        durable: durable === 'true',
        auto_delete: auto_delete === 'true',
        arguments: all,
        ...(node ? { node } : {}),
      });
      page.refresh();
      return ['Queue ', link(to.queue(vhost, name), name), ' is there.'];
    },
  });
}

const RATES = flows('publish', 'deliver', 'deliver_no_ack', 'ack', 'redeliver', 'get', 'get_no_ack', 'get_empty');

/** @param {Page} page */
function one(page) {
  const { vhost, name } = page.params;
  const at = path`queues/${vhost}/${name}`;
  const chart = charts(page, 'basic', { name, at, href: to.queue(vhost, name) });
  const bound = bindings(page, { vhost, name, kind: 'queue', end: 'destination' });
  const publish = publisher(page, { vhost, queue: name });
  const get = getter(page, at);
  const move = page.user.can('policymaker') && mover(page, vhost, name);
  const consumers = consumerTable(page);

  const purge = async () => {
    // As it is now, not as it was at the last refresh.
    const queue = await page.api.get(at);
    const text = [
      h(
        'p',
        h('strong', plural(queue.messages_ready, 'ready message')),
        ` in ${name} will be lost. `,
        queue.messages_unacknowledged > 0 && `${plural(queue.messages_unacknowledged, 'message')} that consumers hold stay.`,
      ),
    ];
    if (await confirm({ title: `Purge ${name}?`, text, action: 'Purge messages' }))
      await act(() => page.api.delete(`${at}/contents`), `${name} is purged.`);
    page.refresh();
  };
  const remove = async () => {
    const queue = await page.api.get(at);
    const text = [
      h('p', h('strong', plural(queue.messages ?? 0, 'message')), ` in ${name} and its bindings will be lost.`),
      queue.consumers > 0 && h('p', `${plural(queue.consumers, 'consumer')} will be cancelled.`),
    ];
    if (
      (await confirm({ title: `Delete ${name}?`, text, action: 'Delete queue', type: queue.messages > 1000 ? name : undefined })) &&
      (await act(() => page.api.delete(at), `${name} is deleted.`))
    )
      page.go('#/queues');
  };

  return async () => {
    const [queue, binds, moving] = await Promise.all([
      page.api.get(at, chart.query('lengths', 'msg_rates')),
      page.secondary('bindings', () => page.api.get(`${at}/bindings`)),
      move && move(),
    ]);
    const stats = queue.message_stats ?? {};
    const stream = queue.type === 'stream';
    return [
      h('p', { class: 'crumbs' }, link('#/queues', 'Queues and Streams'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name), badge(queue.type), stateOf(queue.state), chart.selector()),
      parts(page, queue),
      h('div', { class: 'charts' }, chart.lengths(queue), chart.rates(stats, RATES)),
      section('queue-details', 'Details', details(queue)),
      section('queue-consumers', 'Consumers', consumers.show(queue.consumer_details ?? []), { count: queue.consumer_details?.length ?? 0 }),
      section('queue-bindings', 'Bindings', binds ? bound.show(binds) : notLoaded(), { open: false, count: binds?.length }),
      section('queue-publish', 'Publish message', publish, { open: false }),
      !stream && section('queue-get', 'Get messages', get.show(), { open: false }),
      move && !stream && section('queue-move', 'Move messages', moving, { open: false }),
      section(
        'queue-delete',
        stream ? 'Delete' : 'Purge and delete',
        h(
          'div',
          { class: 'buttons' },
          !stream && h('button', { 'data-testid': 'purge', onclick: () => act(purge) }, 'Purge messages'),
          h('button', { class: 'danger', 'data-testid': 'delete', onclick: () => act(remove) }, 'Delete queue'),
        ),
        { open: false },
      ),
    ];
  };
}

/** @param {any} queue */
const details = (queue) =>
  h(
    'div',
    { class: 'columns' },
    facts([
      ['Features', features(queue)],
      ['Arguments', args(queue.arguments)],
      ['Policy', queue.policy && link(to.policy(queue.vhost, queue.policy), queue.policy)],
      ['Operator policy', queue.operator_policy],
      ['Effective policy definition', args(queue.effective_policy_definition)],
      ['Delivery limit', queue.delivery_limit !== undefined && String(queue.delivery_limit)],
      ['Node', queue.node && link(to.node(queue.node), queue.node)],
      ['Leader', queue.leader !== queue.node && queue.leader],
      ['Online', queue.online?.length > 0 && `${queue.online.length} of ${queue.members?.length}: ${queue.online.join(', ')}`],
      ['Exclusive owner', queue.owner_pid_details?.name && link(to.connection(queue.owner_pid_details.name), queue.owner_pid_details.name)],
    ]),
    facts([
      ['Consumers', number(queue.consumers)],
      ['Consumer capacity', percent(queue.consumer_capacity ?? queue.consumer_utilisation)],
      ['Messages persistent', number(queue.messages_persistent)],
      ['Messages kept to rewind', queue.messages_kept > 0 && number(queue.messages_kept)],
      ['Message body bytes', bytes(queue.message_bytes)],
      ['Bytes ready', bytes(queue.message_bytes_ready)],
      ['Bytes unacked', bytes(queue.message_bytes_unacknowledged)],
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
    key: (one) => `${one.channel_details?.name} ${one.consumer_tag}`,
    columns: [
      {
        id: 'channel_details.name',
        label: 'Channel',
        show: (one) => one.channel_details?.name && link(to.channel(one.channel_details.name), one.channel_details.name),
      },
      { id: 'consumer_tag', label: 'Consumer tag', show: (one) => h('code', one.consumer_tag) },
      { id: 'channel_details.user', label: 'User', hidden: true },
      { id: 'ack_required', label: 'Ack required', show: (one) => (one.ack_required ? 'yes' : 'no') },
      { id: 'exclusive', label: 'Exclusive', show: (one) => (one.exclusive ? 'yes' : 'no') },
      { id: 'prefetch_count', label: 'Prefetch', number: true },
      ...lag(page),
      { id: 'active', label: 'Active', show: (one) => (one.active ? badge('active', 'good') : badge(one.activity_status ?? 'waiting')) },
      { id: 'arguments', label: 'Arguments', fixed: false, show: (one) => args(one.arguments) },
    ],
    empty: empty('Nobody consumes from this queue.', h('p', { class: 'hint' }, 'Messages wait until a consumer comes.')),
  });

/** @param {Page} page @param {string} at */
function getter(page, at) {
  /** @type {any[] | null} */
  let got = null;
  const ask = form({
    id: 'get',
    submit: 'Get messages',
    keep: true,
    fields: [
      {
        name: 'ackmode',
        label: 'Ack mode',
        kind: 'select',
        hint: 'Getting is a delivery: messages that are requeued count as redelivered.',
        options: [
          ['ack_requeue_true', 'Nack message, requeue true'],
          ['ack_requeue_false', 'Automatic ack (they are gone)'],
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
        check: (count) => (count < 1 ? 'Messages is 1 or more.' : undefined),
      },
    ],
    send: async ({ ackmode, encoding, count }) => {
      const takes = ackmode.endsWith('false');
      if (
        takes &&
        !(await confirm({
          title: 'Take messages out?',
          text: `Up to ${plural(count, 'message')} will leave the queue.`,
          action: 'Get and remove',
        }))
      )
        return;
      got = await page.api.post(`${at}/get`, { ackmode, encoding, count, truncate: 50_000 });
      page.refresh();
    },
  });
  return { show: () => [ask, got && (got.length === 0 ? empty('The queue is empty.') : got.map(shown))] };
}

/** @param {Page} page @param {string} vhost @param {string} name */
function mover(page, vhost, name) {
  const travel = journey(page, vhost, `Move from ${name}`);
  const ask = form({
    id: 'move',
    submit: 'Move messages',
    fields: [
      another(page, vhost, name, {
        hint: 'Those that are ready now are moved by a shovel, which ends by itself. Consumers may get some before it does.',
      }),
      counting(page),
    ],
    send: async ({ to: destination, counted }) => {
      // A shovel would make the queue that a slip of the keyboard names.
      await exists(page, vhost, destination);
      const uri = `amqp:///${encodeURIComponent(vhost)}`;
      await travel.begin({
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
      return ['Messages go to ', link(to.queue(vhost, destination), destination), '.'];
    },
  });
  return async () => {
    // Other brokers may have no shovels to look at.
    const { runs, did, shown: progress } = travel.began() ? await travel.look() : { runs: false, did: '', shown: false };
    return [progress, did && h('p', { role: 'status', 'data-testid': 'moved' }, h('strong', did)), !runs && ask];
  };
}
