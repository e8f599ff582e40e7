// The overview: current problems, followed by the contents of RabbitMQ's overview page.
import { path } from '../lib/api.js';
import { charts, counterSeries, seriesOf } from '../lib/chart.js';
import { slowestConsumers } from '../lib/consumers.js';
import { confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, number, plural, rate, singular } from '../lib/format.js';
import {
  covers,
  findOutage,
  isUnavailable,
  knownQueueFields,
  knownTotals,
  loadVhost,
  outageEntry,
  queueOutageEntry,
} from '../lib/outage.js';
import { badge, download, facts, link, meter, section, to } from '../lib/components.js';
import { countsBadge } from '../lib/partitions.js';
import { pin, pins } from '../lib/pins.js';
import { notLoaded } from '../lib/secondary.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Overview', href: '#/', order: 0, key: 'o' }],
  routes: { '#/': overview },
};

/** The order is the same as in RabbitMQ's UI. */
const RATES = counterSeries(
  'publish',
  'confirm',
  'deliver',
  'deliver_no_ack',
  'ack',
  'redeliver',
  'get',
  'get_no_ack',
  'get_empty',
  'return_unroutable',
  'drop_unroutable',
  'disk_reads',
  'disk_writes',
);
/** @type {[string, [string, string][]][]} */
const CHURN = [
  [
    'Connection operations',
    [
      ['connection_created', 'Created'],
      ['connection_closed', 'Closed'],
    ],
  ],
  [
    'Channel operations',
    [
      ['channel_created', 'Created'],
      ['channel_closed', 'Closed'],
    ],
  ],
  [
    'Queue operations',
    [
      ['queue_declared', 'Declared'],
      ['queue_created', 'Created'],
      ['queue_deleted', 'Deleted'],
    ],
  ],
];
const COUNTED = [
  ['connections', 'Connections'],
  ['channels', 'Channels'],
  ['exchanges', 'Exchanges'],
  ['queues', 'Queues'],
  ['consumers', 'Consumers'],
];

/** @param {Page} page */
function overview(page) {
  const canMonitor = page.user.can('monitoring');
  const chart = charts(page, 'global');
  const nodes = nodeTable(page);
  const dead = deadLetters(page);
  const definitions = page.user.can('administrator') && definitionForms(page);

  return async () => {
    const [now, members, sets, doctor, watched, slow, pinned] = await Promise.all([
      page.api.get('overview', chart.query('lengths', 'msg_rates')),
      canMonitor ? page.secondary('nodes', () => page.api.get('nodes')) : [],
      canMonitor && page.leveret ? page.secondary('broker sets', () => page.api.maybe('leveret/sets')) : null,
      canMonitor && page.leveret ? page.secondary('health checks', () => page.api.maybe('leveret/doctor')) : null,
      page.secondary('queues', () => watchedQueues(page)),
      page.leveret ? page.secondary('consumers', () => slowestConsumers(page)) : [],
      page.secondary('pinned charts', () => pinnedCharts(page, chart)),
    ]);
    // A broker that has `leveret/doctor` can also peek at messages.
    if (doctor && watched) await page.secondary('dead letters', () => dead.check(watched.fullest.filter(lacksConsumers)));
    const down = findOutage(members, sets);
    const findings = doctor ? doctor.findings : alarms(members ?? []);
    const remaining = findings.filter((/** @type {Finding} */ finding) => !covers(down, finding));
    const unavailable = watched?.unavailable.filter(isUnavailable) ?? [];
    const outage = canMonitor ? outageEntry(down, doctor, unavailable) : queueOutageEntry(unavailable);
    const queues = outage && watched ? withoutUnavailable(watched) : watched;
    const healthy = !outage && ![members, sets, doctor, watched, slow].includes(undefined);
    const { queue_totals: totals = {}, message_stats: stats = {}, churn_rates: churn = {} } = now;
    const backlog = knownTotals(totals, down);
    return [
      h('div', { class: 'title' }, h('h1', 'Overview'), chart.selector()),
      outage,
      attention(remaining, { ...queues, slow }, members ?? [], dead.has, healthy),
      h(
        'ul',
        { class: 'tiles' },
        COUNTED.filter(([key]) => now.object_totals?.[key] !== undefined).map(([key, label]) =>
          h(
            'li',
            { key },
            h('a', { href: `#/${key}`, 'data-testid': `total-${key}` }, h('b', number(now.object_totals[key])), h('span', label)),
          ),
        ),
      ),
      h('div', { class: 'charts' }, chart.lengths(backlog), chart.rates(stats, RATES)),
      pinned && pinned.length > 0 && section('pinned', 'Watched charts', h('div', { class: 'charts' }, pinned), { count: pinned.length }),
      canMonitor && section('nodes', 'Nodes', members ? nodes.show(members) : notLoaded(), { count: members?.length }),
      section(
        'churn',
        'Churn statistics',
        h(
          'div',
          { class: 'charts' },
          CHURN.map(([title, keys]) =>
            chart.chart(
              `churn-${keys[0][0]}`,
              title,
              keys.map(([key, label]) => ({ label, details: churn[`${key}_details`] })),
            ),
          ),
        ),
        { open: false },
      ),
      now.listeners && section('ports', 'Ports and contexts', ports(now), { open: false }),
      definitions && section('export', 'Export definitions', definitions.out, { open: false }),
      definitions && section('import', 'Import definitions', definitions.into, { open: false }),
    ];
  };
}

/** The pinned charts, each with a link to its object. @param {Page} page @param {ReturnType<typeof charts>} chart */
const pinnedCharts = (page, chart) =>
  Promise.all(
    pins().map(async (one) => {
      const key = `${one.at} ${one.id}`;
      const about = h(
        'p',
        { class: 'pinned' },
        h('strong', link(one.href, one.name)),
        h(
          'button',
          {
            class: 'quiet',
            'data-testid': 'unpin',
            'aria-label': `Unwatch ${one.title} of ${one.name}`,
            onclick: () => {
              pin(one);
              page.refresh();
            },
          },
          'Unwatch',
        ),
      );
      try {
        const query = chart.query('lengths', 'msg_rates');
        const object = one.at.startsWith('vhosts/')
          ? await loadVhost(page, one.at, query)
          : knownQueueFields(await page.api.get(one.at, query));
        return h('div', { key }, about, countsBadge(object), chart.chart(key, one.title, seriesOf(object, one.figures)));
      } catch (error) {
        if (/** @type {import('../lib/api.js').ApiError} */ (error).status !== 404) throw error;
        return h('div', { key }, about, h('p', { class: 'hint' }, 'This object no longer exists.'));
      }
    }),
  );

/** The queues that may need attention. @param {Page} page */
async function watchedQueues(page) {
  const [fullest, growing, redelivering, unavailable] = await Promise.all([
    // A stream keeps its messages after delivery, so its growth is normal.
    queuesBy(page, 'messages', page.leveret ? 'type!=stream' : undefined),
    // RabbitMQ fails to sort by a rate while a new queue has none.
    page.leveret ? queuesBy(page, 'messages_details.rate', 'type!=stream') : [],
    page.leveret ? queuesBy(page, 'message_stats.redeliver_details.rate') : [],
    page.leveret ? queuesBy(page, 'messages', 'state!=running state!=idle state!=flow') : [],
  ]);
  return { fullest, growing, redelivering, unavailable };
}

/** The top five queues by a statistic. @param {Page} page @param {string} sort @param {string} [filter] */
const queuesBy = async (page, sort, filter) =>
  (
    await page.api.get(page.within('queues'), {
      page: 1,
      page_size: 5,
      sort,
      sort_reverse: true,
      filter,
      columns:
        'vhost,name,type,state,messages,messages_ready,messages_details.rate,message_stats.redeliver_details.rate,consumers,subscription',
    })
  ).items;

/** Removes the queues that an outage's entry accounts for. @param {Record<string, QueueRow[]>} watched */
const withoutUnavailable = (watched) =>
  Object.fromEntries(Object.entries(watched).map(([key, queues]) => [key, queues.filter((queue) => !isUnavailable(queue))]));

/** Whether a queue has ready messages but no consumers. @param {QueueRow} queue */
const lacksConsumers = (queue) =>
  queue.messages_ready > 0 &&
  queue.consumers === 0 &&
  queue.type !== 'stream' &&
  !queue.subscription &&
  !queue.name.startsWith('mqtt-subscription-');

/** The reason that a queue that is not running needs attention. @param {QueueRow} queue */
const stateReason = (queue) => (queue.state === 'paused' ? 'paused' : `unavailable (${queue.state})`);

/** A smaller backlog comes and goes in normal traffic. */
const GROWING_MESSAGES_MIN = 100;

/** @param {QueueRow} queue */
const isGrowing = (queue) => queue.type !== 'stream' && queue.messages_details?.rate >= 1 && queue.messages >= GROWING_MESSAGES_MIN;

/** The reason that a growing queue needs attention. The consumers of a paused queue are not the cause. @param {QueueRow} queue */
const growthReason = (queue) => (queue.consumers > 0 && queue.state !== 'paused' ? 'growing: consumers cannot keep up' : 'growing');

/** Detects queues that hold dead letters by peeking at their first message, once per queue and visit. @param {Page} page */
function deadLetters(page) {
  /** @type {Map<string, boolean>} */
  const known = new Map();
  /** @param {QueueRow} queue */
  const at = (queue) => path`leveret/queues/${queue.vhost}/${queue.name}/messages`;
  /** @param {QueueRow} queue */
  const peek = async (queue) => {
    // A peek needs the leader of the queue's broker set.
    if (!['running', 'idle', 'paused'].includes(queue.state) || !page.may('read', queue.vhost, queue.name)) return;
    const response = await page.api.maybe(at(queue), { count: 1, truncate: 1 }).catch(() => null);
    known.set(at(queue), Boolean(response?.items[0]?.properties?.headers?.['x-death']));
  };
  return {
    /** @param {QueueRow[]} queues */
    check: (queues) => Promise.all(queues.filter((queue) => !known.has(at(queue))).map(peek)),
    /** @param {QueueRow} queue */
    has: (queue) => known.get(at(queue)) ?? false,
  };
}

/** Derives findings from the node list, for brokers without `leveret/doctor`. @param {NodeRow[]} nodes */
function alarms(nodes) {
  /** @param {NodeRow} node @param {string} problem @param {string} action */
  const finding = (node, problem, action) => ({ severity: 'critical', subject: node.name, problem, action });
  return nodes.flatMap((node) =>
    [
      node.mem_alarm &&
        finding(
          node,
          `Memory alarm: ${bytes(node.mem_used)} of ${bytes(node.mem_limit)} used. Publishers are blocked.`,
          'Consume or purge messages, or give the node more memory.',
        ),
      node.disk_free_alarm &&
        finding(
          node,
          `Disk alarm: ${bytes(node.disk_free)} free, below the limit of ${bytes(node.disk_free_limit)}. Its queues block publishers.`,
          'Free up disk space on the node.',
        ),
      node.partitions?.length > 0 &&
        finding(
          node,
          `Network partition: the node cannot reach ${node.partitions.join(', ')}.`,
          'Repair the network, then restart the nodes on the minority side.',
        ),
    ].filter(Boolean),
  );
}

/** Renders the subject of a finding, as a link if it is a queue, a subscription or a node. @param {string} subject @param {NodeRow[]} nodes */
function subjectLink(subject, nodes) {
  const queue = /^queue '(.*)' in vhost '(.*)'$/s.exec(subject);
  if (queue) return link(to.queue(queue[2], queue[1]), queue[1]);
  const subscription = /^subscription '(.*)' of topic '(.*)' in vhost '(.*)'$/s.exec(subject);
  if (subscription)
    return link(to.subscription(subscription[3], subscription[2], subscription[1]), `${subscription[2]}/${subscription[1]}`);
  return nodes.some((node) => node.name === subject) ? link(to.node(subject), subject) : subject;
}

/**
 * @param {Finding[]} findings
 * @param {Partial<Record<'fullest' | 'growing' | 'redelivering' | 'unavailable', QueueRow[]> & { slow: ConsumerRow[] }>} watched
 * @param {NodeRow[]} nodes
 * @param {(queue: QueueRow) => boolean} isDead
 * @param {boolean} healthy whether every check has loaded and there is no outage
 */
function attention(findings, { fullest = [], growing = [], redelivering = [], unavailable = [], slow = [] }, nodes, isDead, healthy) {
  /** @type {Map<string, { queue: QueueName & Partial<QueueRow>, reasons: string[] }>} */
  const queues = new Map();
  /** @param {QueueName & Partial<QueueRow>} queue @param {string} reasons */
  const add = (queue, reasons) => {
    const key = `${queue.vhost}/${queue.name}`;
    const row = queues.get(key) ?? { queue, reasons: [] };
    row.reasons.push(reasons);
    queues.set(key, row);
  };
  for (const queue of unavailable) add(queue, stateReason(queue));
  for (const queue of growing.length > 0 ? growing : fullest) if (isGrowing(queue)) add(queue, growthReason(queue));
  for (const queue of fullest) if (lacksConsumers(queue)) add(queue, isDead(queue) ? 'dead letters' : 'no consumers');
  for (const queue of redelivering)
    if (queue.message_stats?.redeliver_details?.rate >= 1) add(queue, `${rate(queue.message_stats.redeliver_details.rate)} redelivered`);
  for (const { queue, consumer_tag: tag, oldest_unacknowledged_age: unackedAge } of slow)
    add(queue, `${tag} has not acknowledged a message for ${age(unackedAge)}`);
  const fine = findings.length === 0 && queues.size === 0;
  if (fine && !healthy) return false;
  return h(
    'section',
    { class: `attention ${fine ? 'fine' : ''}`, 'aria-label': 'Needs attention', 'data-testid': 'attention' },
    !fine && h('h2', 'Needs attention'),
    // A user who cannot see the nodes cannot see their alarms.
    fine &&
      h(
        'p',
        badge('OK', 'good'),
        nodes.length > 0 ? ' No alarms, no' : ' No',
        ' growing queues, and no messages waiting without a consumer.',
      ),
    findings.length > 0 &&
      h(
        'ul',
        { class: 'findings' },
        findings.map((one, at) =>
          h(
            'li',
            { key: `${one.kind} ${one.subject} ${at}`, 'data-testid': 'finding' },
            badge(one.severity, one.severity === 'critical' ? 'bad' : 'warn'),
            h(
              'div',
              h('p', h('strong', subjectLink(one.subject, nodes)), ': ', one.problem),
              one.action && h('p', { class: 'hint' }, one.action),
            ),
          ),
        ),
      ),
    queues.size > 0 &&
      h(
        'ul',
        { class: 'watch' },
        [...queues.entries()].map(([key, { queue, reasons }]) =>
          h(
            'li',
            { key },
            h('a', { href: to.queue(queue.vhost, queue.name) }, queue.name),
            h(
              'span',
              { class: 'hint' },
              !isUnavailable(queue) && queue.messages !== undefined && plural(queue.messages, 'message'),
              queue.messages_details?.rate >= 1 && `, +${rate(queue.messages_details.rate)}`,
            ),
            h(
              'span',
              reasons.map((word) => badge(word, 'warn')),
            ),
          ),
        ),
      ),
  );
}

/** The node table. The Nodes page uses it too. @param {Page} page */
export const nodeTable = (page) =>
  table(page, {
    id: 'nodes',
    label: 'nodes',
    search: false,
    key: (/** @type {NodeRow} */ node) => node.name,
    columns: [
      { id: 'name', label: 'Name', show: (node) => link(to.node(node.name), node.name) },
      {
        id: 'running',
        label: 'State',
        show: (node) =>
          node.running
            ? badge(node.being_drained ? 'maintenance' : 'up', node.being_drained ? 'warn' : 'good')
            : badge('unreachable', 'bad'),
      },
      { id: 'zone', label: 'Zone', sparse: true },
      {
        id: 'role',
        label: 'Role',
        title: 'An access node serves clients but holds no replicas',
        sparse: true,
        value: (node) => (node.role === 'access' ? node.role : null),
        show: (node) => node.role,
      },
      {
        id: 'mem_used',
        label: 'Memory',
        number: true,
        show: (node) =>
          node.running &&
          meter(
            node.mem_used,
            node.mem_limit,
            `${bytes(node.mem_used)} of ${bytes(node.mem_limit)}`,
            node.mem_alarm ? 'bad' : 'good',
            'Memory used',
          ),
      },
      {
        id: 'disk_free',
        label: 'Disk space',
        number: true,
        show: (node) =>
          node.running &&
          h(
            'span',
            { class: node.disk_free_alarm ? 'bad' : '', title: `${bytes(node.disk_free_limit)} low watermark` },
            `${bytes(node.disk_free)} free`,
          ),
      },
      {
        id: 'fd_used',
        label: 'File descriptors',
        number: true,
        show: (node) => node.running && meter(node.fd_used, node.fd_total, number(node.fd_used), 'good', 'File descriptors used'),
      },
      { id: 'proc_used', label: 'Processes', number: true, hidden: true },
      { id: 'processors', label: 'Cores', number: true },
      { id: 'uptime', label: 'Uptime', number: true, format: age },
      {
        id: 'info',
        label: 'Info',
        hidden: true,
        fixed: false,
        value: (node) => [node.type, node.rates_mode, plural(node.enabled_plugins?.length ?? 0, 'plugin')].filter(Boolean).join(', '),
      },
      {
        id: 'rabbitmq_version',
        label: 'Version',
        hidden: true,
        value: (node) => node.applications?.find((/** @type {any} */ one) => one.name === 'rabbit')?.version,
      },
    ],
  });

/** @param {Overview} now */
const ports = (now) => [
  h(
    'table',
    h(
      'thead',
      h(
        'tr',
        ['Protocol', 'Bound to', 'Port', 'TLS', 'Node'].map((name) => h('th', { key: name, scope: 'col' }, name)),
      ),
    ),
    h(
      'tbody',
      now.listeners.map((one) =>
        h(
          'tr',
          { key: `${one.node} ${one.protocol} ${one.ip_address} ${one.port}` },
          h('td', one.protocol),
          h('td', one.ip_address),
          h('td', String(one.port)),
          h('td', one.tls ? 'yes' : 'no'),
          h('td', one.node),
        ),
      ),
    ),
  ),
  facts((now.contexts ?? []).map((one) => [one.description, `port ${one.port}, path ${one.path}, ${one.node}`])),
];

/** @param {Page} page */
function definitionForms(page) {
  const where = () => (page.vhost ? path`definitions/${page.vhost}` : 'definitions');
  const scope = page.vhost ? `the virtual host ${page.vhost}` : 'all virtual hosts';
  const out = form({
    id: 'export',
    submit: 'Download broker definitions',
    fields: [
      {
        name: 'name',
        label: 'Filename for download',
        value: `${page.overview.node ?? 'broker'}_${new Date().toISOString().slice(0, 10)}.json`.replace('@', '_'),
        required: true,
        hint: `Exports the queues, exchanges, bindings and policies of ${scope}${page.vhost ? '' : ', and users with their password hashes'}. Messages are not included.`,
      },
    ],
    keep: true,
    send: async ({ name }) => download(name, JSON.stringify(await page.api.get(where()), null, 2), 'application/json'),
  });
  const into = form({
    id: 'import',
    submit: 'Upload broker definitions',
    fields: [
      {
        name: 'file',
        label: 'Definitions file',
        kind: 'file',
        required: true,
        hint: `Imports into ${scope}. Nothing is deleted. Users, permissions and policies with the same name are replaced.`,
      },
    ],
    send: async ({ file }) => {
      let content;
      try {
        content = JSON.parse(await file.text());
      } catch {
        throw new Error(`${file.name} is not valid JSON.`);
      }
      const lists = Object.entries(content).filter(([, value]) => Array.isArray(value) && value.length > 0);
      const counts = lists.map(([key, value]) => plural(value.length, singular(key), key).replaceAll('_', ' ')).join(', ');
      if (
        !(await confirm({
          title: 'Import definitions',
          text: `${file.name} contains ${counts || 'no definitions'}. Import into ${scope}?`,
          action: 'Import',
        }))
      )
        return;
      await page.api.post(where(), content);
      page.refresh();
      return 'Definitions imported.';
    },
  });
  return { out, into };
}
