// Message traces. A timeline shows a message's publisher, routing, deliveries and outcome.
import { path } from '../lib/api.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, date } from '../lib/format.js';
import { args, badge, empty, link, to } from '../lib/components.js';
import { publishedHeaders, without } from '../lib/message.js';
import { table } from '../lib/table.js';
import { TIME_HINT, toApiTime, toInputText } from '../lib/time-input.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/dom.js').Child} Child */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    {
      label: 'Trace',
      href: '#/trace',
      group: 'Messages',
      order: 90,
      tag: 'monitoring',
      leveret: true,
      key: 'r',
      // Probe with `since=0s`, so that the broker has nothing to scan.
      path: (vhost) => `${path`leveret/trace/${vhost}`}?since=0s&count=1`,
    },
  ],
  routes: { '#/trace': trace },
};

/** @type {[string, string, string][]} */
const FIELDS = [
  ['message_id', 'Message ID', ''],
  ['correlation_id', 'Correlation ID', ''],
  ['header', 'Header', 'name=value'],
  ['receipt', 'Receipt', ''],
  ['queue', 'Queue', ''],
  ['exchange', 'Exchange', ''],
  ['routing_key', 'Routing key', ''],
  ['since', 'Since', '1h30m'],
  ['until', 'Until', '2027-01-31 12:00'],
];
const TIMES = ['since', 'until'];
const clock = new Intl.DateTimeFormat(undefined, {
  hour: '2-digit',
  minute: '2-digit',
  second: '2-digit',
  fractionalSecondDigits: 3,
  hourCycle: 'h23',
});

/** @param {Page} page */
function trace(page) {
  const parameters = Object.fromEntries(page.query);
  const vhost = parameters.vhost ?? (page.vhost || (page.vhosts.includes('/') ? '/' : (page.vhosts[0] ?? '/')));
  /** A search that identifies messages shows their full timelines. Any other search shows a list of events. */
  const byMessage = ['message_id', 'correlation_id', 'header', 'receipt', 'uid'].some((key) => parameters[key]);
  /** The result of the last search. @type {TracePage | null} */
  let found = null;
  /** The nodes that the last search could not reach. Each node stores its own events. @type {string[]} */
  let unreachable = [];

  /** @param {Record<string, unknown>} query */
  const address = (query) => {
    const set = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
    return `#/trace${set.length > 0 ? `?${new URLSearchParams(set.map(([key, value]) => [key, String(value)]))}` : ''}`;
  };
  const search = form({
    id: 'trace',
    submit: 'Search',
    keep: true,
    fields: [
      ...(page.vhosts.length > 1
        ? /** @type {import('../lib/form.js').Field[]} */ ([
            { name: 'vhost', label: 'Virtual host', kind: 'select', options: page.vhosts, value: vhost },
          ])
        : []),
      ...FIELDS.map(([name, label]) => ({
        name,
        label,
        value: TIMES.includes(name) ? toInputText(parameters[name] ?? '') : parameters[name],
      })),
    ],
    send: async (values) => {
      const next = address({ ...values, since: toApiTime(values.since), until: toApiTime(values.until) });
      if (next !== (location.hash || '#/trace')) return page.go(next);
      found = null;
      page.refresh();
    },
  });
  search.classList.add('inline');
  for (const [name, , example] of FIELDS) search.querySelector(`[name=${name}]`)?.setAttribute('placeholder', example);
  for (const name of TIMES) search.querySelector(`[name=${name}]`)?.setAttribute('title', TIME_HINT);

  const list = eventTable(page, vhost, (uid) => address({ vhost, uid }));

  return async () => {
    if (!found) {
      const endpoint = path`leveret/trace/${vhost}`;
      found = /** @type {NonNullable<typeof found>} */ (page.leveret ? await page.api.maybe(endpoint, without(parameters, 'vhost')) : null);
      unreachable = page.api.unreachableNodes.get(endpoint) ?? [];
      if (!found) return [h('h1', 'Trace'), empty('This broker does not support message tracing.')];
    }
    const { items, next, incomplete } = found;
    const timelines = byMessage ? grouped(items) : [];
    return [
      h('h1', 'Trace'),
      h(
        'div',
        { class: 'card' },
        search,
        unreachable.length > 0 &&
          h(
            'p',
            { role: 'status', 'data-testid': 'partial' },
            h('strong', 'The trace is incomplete. '),
            `It lacks the events of these unreachable nodes: ${unreachable.join(', ')}.`,
          ),
        items.length === 0
          ? next !== null
            ? empty('No events found so far. Continue the search to scan the rest of the trace.')
            : unreachable.length > 0
              ? empty('The reachable nodes have no matching events.')
              : empty(
                  byMessage ? 'No traced message matches.' : parameters.since ? 'No events in this period.' : 'No events in the last hour.',
                  h(
                    'p',
                    { class: 'hint' },
                    'To trace messages, set x-trace: ' +
                      'true as a queue argument, exchange argument or message header, or apply a policy with the trace key.',
                  ),
                )
          : !byMessage && list.show(items),
      ),
      timelines.map(([uid, events]) => timeline(vhost, uid, events, address({ vhost, uid }))),
      incomplete && h('p', { class: 'hint' }, 'Some events are not shown. Open a message to see its full timeline.'),
      next !== null &&
        h(
          'p',
          link(address({ ...parameters, vhost, since: next }), items.length === 0 ? 'Continue search ›' : 'Next ›'),
          h('span', { class: 'hint' }, ` from ${date(next)}`),
        ),
    ];
  };
}

/** Groups events by message, in publish order. @param {TraceEvent[]} events @returns {[string | undefined, TraceEvent[]][]} */
function grouped(events) {
  /** @type {Map<string | undefined, TraceEvent[]>} */
  const timelines = new Map();
  for (const event of events) {
    const known = timelines.get(event.uid);
    if (known) known.push(event);
    else timelines.set(event.uid, [event]);
  }
  return [...timelines];
}

/** The state of a message in each queue. @param {TraceEvent[]} events @returns {[string, string, 'good' | 'warn' | 'bad' | ''][]} */
function queueStates(events) {
  /** @type {Map<string, [string, 'good' | 'warn' | 'bad' | '']>} */
  const at = new Map();
  for (const { event, queue = '', queues = [], lease, reason } of events) {
    if (event === 'delivered') at.set(queue, lease ? ['unacked', 'warn'] : ['consumed', 'good']);
    else if (event === 'acked' || event === 'settled') at.set(queue, ['consumed', 'good']);
    else if (event === 'rewound' && reason === 'undo') at.set(queue, ['consumed', 'good']);
    else if (event === 'rejected') at.set(queue, ['rejected', 'bad']);
    else if (event === 'dead-lettered') at.set(queue, ['dead-lettered', 'bad']);
    else if (event === 'expired') at.set(queue, ['expired', 'bad']);
    else if (event === 'purged') at.set(queue, ['purged', 'bad']);
    else if (['requeued', 'released', 'lease-expired', 'rewound'].includes(event)) at.set(queue, ['ready', '']);
    for (const one of queues) at.set(one, ['ready', '']);
  }
  return [...at].map(([queue, [state, tone]]) => [queue, state, tone]);
}

/**
 * @param {string} vhost @param {string | undefined} uid @param {TraceEvent[]} events
 * @param {string} address the route of this message's own timeline
 */
function timeline(vhost, uid, events, address) {
  const first = events.find((event) => event.event === 'published') ?? events[0];
  const { headers, ...properties } = first.properties ?? {};
  return h(
    'section',
    { class: 'card', key: uid, 'data-testid': 'life' },
    h(
      'div',
      { class: 'title' },
      h('h2', link(address, String(properties.message_id || first.routing_key || uid))),
      h('span', { class: 'hint' }, date(first.time)),
      h(
        'span',
        { class: 'tools' },
        queueStates(events).map(([queue, state, tone]) => badge(`${queue} ${state}`, tone)),
      ),
    ),
    h(
      'ol',
      { class: 'life' },
      events.map((event, at) => {
        const [tone, text] = describeEvent(vhost, event);
        const before = events[at - 1];
        return h(
          'li',
          { key: at, class: tone },
          h('time', { datetime: new Date(event.time).toISOString() }, clock.format(event.time)),
          h('span', { class: 'hint' }, before && event.time > before.time && `+${step(event.time - before.time)}`),
          h('div', h('p', text), h('p', { class: 'hint' }, eventDetails(event))),
        );
      }),
    ),
    first.properties &&
      h(
        'details',
        { class: 'more' },
        h('summary', 'Properties and headers'),
        h('div', { class: 'columns' }, args(properties) || h('p', { class: 'hint' }, 'No properties'), args(publishedHeaders(headers))),
      ),
  );
}

/** @param {string} vhost @param {string[]} queues @returns {Child} */
const queueLinks = (vhost, queues) => queues.map((queue, at) => [at > 0 && ', ', link(to.queue(vhost, queue), queue)]);

/** @param {number} ms */
const step = (ms) => (ms < 1000 || ms >= 60_000 ? age(ms) : `${(ms / 1000).toFixed(1)} s`);

/** Describes an event. @param {string} vhost @param {TraceEvent} event @returns {[import('../lib/components.js').Tone, Child]} */
function describeEvent(vhost, event) {
  const { queue = '', queues = [], exchange = '', routing_key: key = '', reason, consumer_tag: tag, leased_until: until } = event;
  const queueLink = queue && link(to.queue(vhost, queue), queue);
  const route = [
    exchange ? ['exchange ', link(to.exchange(vhost, exchange), exchange)] : 'the default exchange',
    ' with routing key ',
    h('code', key),
    queues.length > 0 ? [', routed to ', queueLinks(vhost, queues)] : ', not routed to any queue',
  ];
  /** @type {Record<string, ReturnType<typeof describeEvent>>} */
  const texts = {
    published: [queues.length > 0 ? '' : 'bad', [h('strong', 'Published'), ' to ', route]],
    returned: ['bad', [h('strong', 'Returned'), ` to its publisher: ${reason}`]],
    refused: ['bad', [h('strong', 'Refused'), `: ${reason}`]],
    delivered: ['', [h('strong', event.redelivered ? 'Redelivered' : 'Delivered'), ' from ', queueLink, tag && [' to ', h('code', tag)]]],
    extended: ['', [h('strong', 'Lease extended'), ' by its consumer', until && `, until ${clock.format(until)}`]],
    acked: ['good', [h('strong', 'Acknowledged'), ' in ', queueLink]],
    settled: ['good', [h('strong', 'Settled'), ' by its receipt in ', queueLink]],
    requeued: ['warn', [h('strong', 'Requeued'), ' to ', queueLink, ' by its consumer']],
    rejected: ['bad', [h('strong', 'Rejected'), ' in ', queueLink, ' by its consumer']],
    released: ['warn', [h('strong', 'Requeued'), ' to ', queueLink, ': its consumer disconnected']],
    'lease-expired': ['warn', [h('strong', 'Requeued'), ' to ', queueLink, ': the lease expired']],
    'dead-lettered': ['bad', [h('strong', 'Dead-lettered'), ' in ', queueLink, ` (${reason}) and republished to `, route]],
    expired: ['bad', [h('strong', 'Expired'), ' in ', queueLink]],
    purged: ['bad', [h('strong', 'Purged'), ' from ', queueLink]],
    moved: ['', [h('strong', 'Moved'), ' with ', queueLink, `, ${reason}`]],
    rewound: ['', [h('strong', reason === 'undo' ? 'Rewind undone' : 'Rewound'), ' in ', queueLink]],
    read: ['', [h('strong', 'Read'), ' from the retained messages of ', queueLink]],
  };
  // A newer broker may report event types that this UI does not know.
  return texts[event.event] ?? ['', [h('strong', event.event), queueLink && [' in ', queueLink]]];
}

/** @param {TraceEvent} event */
const eventDetails = ({ user, client, connection, payload_bytes: size, node, implied }) =>
  [user, client, connection, size !== undefined && bytes(size), node, implied && 'inferred from its deadline'].filter(Boolean).join(' · ');

/** The table of events across messages. @param {Page} page @param {string} vhost @param {(uid: string) => string} address */
const eventTable = (page, vhost, address) =>
  table(page, {
    id: 'events',
    label: 'events',
    key: (/** @type {TraceEvent} */ row) => `${row.time} ${row.uid} ${row.event} ${row.queue} ${row.lease} ${row.node}`,
    columns: [
      { id: 'time', label: 'Time', time: true, show: (row) => h('span', { title: date(row.time) }, clock.format(row.time)) },
      { id: 'event', label: 'Event', show: (row) => badge(row.event, describeEvent(vhost, row)[0]) },
      {
        id: 'queue',
        label: 'Queue',
        value: (row) => row.queue ?? row.queues?.join(', '),
        show: (row) => queueLinks(vhost, row.queue ? [row.queue] : (row.queues ?? [])),
      },
      { id: 'exchange', label: 'Exchange' },
      { id: 'routing_key', label: 'Routing key', show: (row) => row.routing_key && h('code', row.routing_key) },
      { id: 'properties.message_id', label: 'Message ID' },
      { id: 'messages', label: 'Messages', number: true, hidden: true },
      { id: 'user', label: 'User', hidden: true },
      { id: 'connection', label: 'Connection', hidden: true },
      { id: 'consumer_tag', label: 'Consumer', hidden: true },
      { id: 'reason', label: 'Reason' },
      { id: 'node', label: 'Node', hidden: true },
      { id: 'uid', label: 'Message', fixed: false, show: (row) => row.uid && link(address(row.uid), 'View trace') },
    ],
  });
