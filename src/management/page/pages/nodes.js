// Nodes: the cluster members, the placement of queue replicas, and one node with its resource usage.
import { path } from '../lib/api.js';
import { charts } from '../lib/chart.js';
import { act, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { age, bytes, number, plural } from '../lib/format.js';
import { badge, empty, facts, link, meter, section, to } from '../lib/components.js';
import { table } from '../lib/table.js';
import { nodeTable } from './overview.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Nodes', href: '#/nodes', group: 'Cluster', order: 10, tag: 'monitoring', key: 'n' }],
  routes: { '#/nodes': list, '#/nodes/:name': nodePage },
};

/** @param {Page} page */
function list(page) {
  const nodes = nodeTable(page);
  const groups = replicas(page);
  const reset = async () => {
    const text = 'This resets the counters, rates and charts of all nodes. Queues and messages are not affected.';
    if (await confirm({ title: 'Reset the statistics of all nodes?', text, action: 'Reset statistics' }))
      await act(() => page.api.delete('reset'), 'Statistics reset.');
    page.refresh();
  };
  return async () => {
    const [members, shown] = await Promise.all([page.api.get('nodes'), page.secondary('queue replicas', groups)]);
    return [
      h('h1', 'Nodes'),
      section('members', 'Cluster members', nodes.show(members), { count: members.length }),
      shown,
      page.user.can('administrator') &&
        h('div', { class: 'buttons' }, h('button', { 'data-testid': 'reset-all', onclick: reset }, 'Reset the statistics of all nodes')),
    ];
  };
}

/**
 * Queues grouped by the nodes that host their replicas, with the leader and each member's last log index.
 * @typedef {{ name: string | null, online: boolean, last: number | null }} Member
 * @typedef {{ leader: string | null, members: Member[], queues: number }} Group
 */

/** The number of queues to sample, which is enough to find every group. */
const SAMPLE_SIZE = 500;

/** @param {Page} page @param {string} [node] lists only the groups that have a replica on this node */
function replicas(page, node) {
  const groups = table(page, {
    id: 'replicas',
    label: 'groups',
    search: false,
    key: (/** @type {Group} */ group) => `${group.leader} ${names(group)}`,
    columns: [
      {
        id: 'leader',
        label: 'Leader',
        show: (/** @type {Group} */ { leader }) =>
          leader
            ? link(to.node(leader), leader)
            : badge('no leader', 'bad', 'These queues are unavailable until a quorum of their replicas is reachable'),
      },
      {
        id: 'members',
        label: 'Members',
        value: names,
        show: (/** @type {Group} */ { members }) =>
          members.map((member) => badge(member.online ? member.name : `${member.name} is unreachable`, member.online ? '' : 'bad')),
      },
      { id: 'queues', label: 'Queues', number: true },
      {
        id: 'behind',
        label: 'Lag',
        title: 'Replication lag of the slowest replica, in log entries. Known only where the node that serves this page is the leader',
        number: true,
        value: behind,
        hidden: !page.leveret,
      },
    ],
    empty: empty('No replicated queues.', h('p', { class: 'hint' }, 'Quorum queues and streams are replicated across nodes.')),
  });
  return async () => {
    const { items, total_count: total } = await page.api.get('queues', {
      page: 1,
      page_size: SAMPLE_SIZE,
      columns: 'vhost,name,type,durable,exclusive,node,leader,members,online',
    });
    const all = await grouped(page, items);
    const shown = all.filter(({ leader, members }) => !node || leader === node || members.some((member) => member.name === node));
    return section(
      'replicas',
      'Queue replicas',
      [
        groups.show(shown),
        total > SAMPLE_SIZE && h('p', { class: 'hint' }, `Based on the first ${SAMPLE_SIZE} of ${plural(total, 'queue')}.`),
      ],
      { count: shown.length },
    );
  };
}

/** @param {Group} group */
const names = ({ members }) =>
  members
    .map(({ name }) => name)
    .sort()
    .join(', ');

/** @param {Group} group */
function behind({ leader, members }) {
  const lasts = members.map(({ last }) => last).filter((last) => last !== null);
  const first = members.find(({ name }) => name === leader)?.last ?? null;
  return first === null || lasts.length < members.length ? undefined : first - Math.min(...lasts);
}

/** @param {Page} page @param {QueueRow[]} queues @returns {Promise<Group[]>} */
async function grouped(page, queues) {
  /** @type {Map<string, QueueRow[]>} */
  const byPlacement = new Map();
  for (const queue of queues) {
    // Leveret also replicates durable classic queues, but reports their replicas only in the status of a single queue.
    if (!queue.members && !(page.leveret && queue.durable && !queue.exclusive)) continue;
    const key = JSON.stringify([queue.leader ?? queue.node, queue.members?.toSorted()]);
    byPlacement.set(key, [...(byPlacement.get(key) ?? []), queue]);
  }
  /** @type {Map<string, Group>} */
  const found = new Map();
  await Promise.all(
    [...byPlacement.values()].map(async (sameQueues) => {
      const [{ vhost, name, leader = null, members = [], online = [] }] = sameQueues;
      /** @type {Group} */
      let group = {
        leader,
        members: members.map((/** @type {string} */ one) => ({ name: one, online: online.includes(one), last: null })),
        queues: sameQueues.length,
      };
      /** @type {QuorumMember[] | false | null} */
      const status = page.leveret && (await page.api.get(path`queues/quorum/${vhost}/${name}/status`).catch(() => null));
      if (status) {
        group = {
          ...group,
          leader: status.find((row) => row['Raft State'] === 'leader')?.['Node Name'] ?? null,
          members: status.map((row) => ({
            name: row['Node Name'],
            online: row['Raft State'] !== 'noproc',
            last: row['Last Log Index'] ?? null,
          })),
        };
      }
      // Skip queues that are not replicated.
      if (group.members.length === 0) return;
      const key = `${group.leader} ${names(group)}`;
      const same = found.get(key);
      if (same) same.queues += group.queues;
      else found.set(key, group);
    }),
  );
  return [...found.values()].sort((a, b) => b.queues - a.queues);
}

/** @param {Page} page */
function nodePage(page) {
  const { name } = page.params;
  const at = path`nodes/${name}`;
  const chart = charts(page, 'global');
  const groups = replicas(page, name);
  /** @type {Record<string, any> | null} */
  let memory = null;

  const reset = async () => {
    const text = 'This resets the counters, rates and charts of this node. Queues and messages are not affected.';
    if (await confirm({ title: `Reset the statistics of ${name}?`, text, action: 'Reset statistics' }))
      await act(() => page.api.delete(path`reset/${name}`), 'Statistics reset.');
    page.refresh();
  };

  return async () => {
    const [node, doctor, shown] = await Promise.all([
      page.api.get(at, chart.query('node_stats')),
      page.leveret ? page.secondary('health checks', () => page.api.maybe('leveret/doctor')) : null,
      page.secondary('queue replicas', groups),
    ]);
    // RabbitMQ inspects every process for this request, so load it only once and when the user clicks “Update”.
    if (node.running && !memory) await page.secondary('memory details', async () => (memory = (await page.api.get(`${at}/memory`)).memory));
    const findings = (doctor?.findings ?? []).filter((/** @type {Finding} */ finding) => finding.subject === name);
    const state = !node.running
      ? badge('unreachable', 'bad')
      : node.being_drained
        ? badge('maintenance', 'warn', 'The node accepts no new connections and hosts no queue leaders')
        : badge('up', 'good');
    return [
      h('p', { class: 'crumbs' }, link('#/nodes', 'Nodes')),
      h('div', { class: 'title' }, h('h1', name), state, node.running && chart.selector()),
      findings.length > 0 &&
        h(
          'ul',
          { class: 'attention findings' },
          findings.map((/** @type {Finding} */ finding, /** @type {number} */ index) =>
            h(
              'li',
              { key: index },
              badge(finding.severity, finding.severity === 'critical' ? 'bad' : 'warn'),
              h('div', h('p', finding.problem), h('p', { class: 'hint' }, finding.action)),
            ),
          ),
        ),
      !node.running &&
        empty(
          'This node is not responding.',
          h('p', { class: 'hint' }, 'It is stopped, or the other nodes cannot reach it. Check its log.'),
        ),
      node.running && [
        limits(node),
        h(
          'div',
          { class: 'charts' },
          chart.chart('memory', 'Memory', [{ label: 'Used', now: node.mem_used, details: node.mem_used_details }], 'bytes'),
          chart.chart('disk', 'Disk space', [{ label: 'Free', now: node.disk_free, details: node.disk_free_details }], 'bytes'),
          chart.chart('descriptors', 'File descriptors', [
            { label: 'Used', now: node.fd_used, details: node.fd_used_details },
            // RabbitMQ 4.0 and later do not count sockets separately.
            ...(node.sockets_total > 0 ? [{ label: 'Sockets', now: node.sockets_used, details: node.sockets_used_details }] : []),
          ]),
          chart.chart('processes', 'Processes', [{ label: 'Used', now: node.proc_used, details: node.proc_used_details }]),
        ),
        section('node-details', 'Details', details(page, node)),
        memorySection(memory, () => ((memory = null), page.refresh())),
      ],
      shown,
      node.running && section('node-advanced', 'Plugins, mechanisms and statistics', advanced(page, node, reset), { open: false }),
    ];
  };
}

/** Meters for the node's resource limits. @param {NodeRow} node */
const limits = (node) =>
  h(
    'ul',
    { class: 'tiles', 'data-testid': 'limits' },
    /** @type {[string, import('../lib/dom.js').Child][]} */ ([
      [
        'Memory',
        meter(
          node.mem_used,
          node.mem_limit,
          [`${bytes(node.mem_used)} of ${bytes(node.mem_limit)}`, node.mem_alarm && ', alarm: publishers are blocked'],
          node.mem_alarm ? 'bad' : 'good',
          'Memory used',
        ),
      ],
      [
        'Disk space',
        meter(
          node.disk_free_limit,
          node.disk_free,
          [
            `${bytes(node.disk_free)} free, limit ${bytes(node.disk_free_limit)}`,
            node.disk_free_alarm && ', alarm: publishers to its queues are blocked',
          ],
          node.disk_free_alarm ? 'bad' : 'good',
          'Free disk space limit as a share of the free space',
        ),
      ],
      [
        'File descriptors',
        meter(node.fd_used, node.fd_total, `${number(node.fd_used)} of ${number(node.fd_total)}`, 'good', 'File descriptors used'),
      ],
      [
        'Processes',
        meter(node.proc_used, node.proc_total, `${number(node.proc_used)} of ${number(node.proc_total)}`, 'good', 'Processes used'),
      ],
    ]).map(([label, content]) => h('li', { key: label }, h('div', h('span', label), content))),
  );

/** @param {Page} page @param {NodeRow} node */
const details = (page, node) =>
  h(
    'div',
    { class: 'columns' },
    facts([
      ['Uptime', age(node.uptime)],
      ['Cores', number(node.processors)],
      ['RabbitMQ version', node.rabbitmq_version ?? node.applications?.find((/** @type {any} */ app) => app.name === 'rabbit')?.version],
      ['OS PID', node.os_pid],
      ['Type', node.type === 'ram' && 'RAM'],
      ['Network partition', node.partitions?.length > 0 && h('span', { class: 'bad' }, `cannot reach ${node.partitions.join(', ')}`)],
    ]),
    facts([
      ['Data directory', node.db_dir],
      ['Config files', node.config_files?.length > 0 ? lines(node.config_files) : 'none (using defaults)'],
      ['Log files', lines(node.log_files)],
      [
        'Listeners',
        lines(
          (page.overview.listeners ?? [])
            .filter((one) => one.node === node.name)
            .map((one) => `${one.protocol}: ${one.ip_address} port ${one.port}`),
        ),
      ],
    ]),
  );

/** @param {string[] | undefined} texts */
const lines = (texts) =>
  (texts ?? []).length > 0 &&
  h(
    'ul',
    /** @type {string[]} */ (texts).map((text) => h('li', { key: text }, text)),
  );

/**
 * The memory breakdown, if the broker reports more than one category.
 * @param {Record<string, any> | string | null} memory
 * @param {() => void} reload
 */
function memorySection(memory, reload) {
  const used = Object.entries(typeof memory === 'object' ? (memory ?? {}) : {})
    .filter(([, value]) => typeof value === 'number' && value > 0)
    .sort(([, a], [, b]) => b - a);
  if (used.length < 2) return null;
  const total = used.reduce((sum, [, value]) => sum + value, 0);
  return section(
    'node-memory',
    'Memory details',
    [
      facts(used.map(([key, value]) => [key.replaceAll('_', ' '), meter(value, total, bytes(value), 'good', key)])),
      h('div', { class: 'buttons' }, h('button', { onclick: reload }, 'Update')),
    ],
    { open: false },
  );
}

/** @param {Page} page @param {NodeRow} node @param {() => Promise<void>} reset */
const advanced = (page, node, reset) => {
  /** @param {any[] | undefined} items */
  const enabled = (items) => (items ?? []).filter(({ enabled: on }) => on).map(({ name, description }) => badge(name, '', description));
  return [
    facts([
      ['Plugins', (node.enabled_plugins ?? []).map((/** @type {string} */ plugin) => badge(plugin))],
      ['Authentication mechanisms', enabled(node.auth_mechanisms)],
      ['Exchange types', enabled(node.exchange_types)],
      ['Applications', lines((node.applications ?? []).map((/** @type {any} */ one) => `${one.name} ${one.version}`))],
      [
        'Cluster links',
        lines((node.cluster_links ?? []).map((/** @type {any} */ one) => `${one.name}: ${one.peer_addr} port ${one.peer_port}`)),
      ],
    ]),
    page.user.can('administrator') &&
      h('div', { class: 'buttons' }, h('button', { 'data-testid': 'reset', onclick: () => act(reset) }, 'Reset statistics')),
  ];
};
