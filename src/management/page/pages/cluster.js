// The cluster: its name, its nodes, zones and broker sets at a glance.
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, bytes, number, plural } from '../lib/format.js';
import { args, badge, facts, link, section, to } from '../lib/components.js';
import { covers, findOutage, outageEntry } from '../lib/outage.js';
import { notLoaded } from '../lib/secondary.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'Cluster', href: '#/cluster-name', group: 'Cluster', order: 10, tag: 'monitoring' }],
  routes: { '#/cluster-name': cluster },
};

/** @param {NodeRow} node */
const version = (node) =>
  node.leveret_version ?? node.rabbitmq_version ?? node.applications?.find((/** @type {any} */ one) => one.name === 'rabbit')?.version;

/**
 * Sums up the nodes and replicas of each zone. The lag is unknown if no leader reports that of one of its replicas.
 * @param {NodeRow[]} nodes
 * @param {SetStatus[] | null | undefined} sets
 */
function zoneRows(nodes, sets) {
  const names = [...new Set(nodes.map((node) => node.zone).filter(Boolean))].sort();
  return names.map((name) => {
    const here = nodes.filter((node) => node.zone === name);
    const isHere = (/** @type {string | null} */ member) => here.some((node) => node.name === member);
    const replicas = sets?.flatMap((set) => set.members).filter((member) => isHere(member.node));
    const lags = replicas?.map((member) => (member.state === 'leader' ? 0 : (member.entries_behind ?? NaN)));
    return {
      name,
      nodes: here.length,
      running: here.filter((node) => node.running).length,
      homes: sets?.filter((set) => set.id > 0 && set.home_zone === name).length,
      leaders: sets?.filter((set) => set.id > 0 && isHere(set.leader)).length,
      leadsTopology: sets?.some((set) => set.id === 0 && isHere(set.leader)),
      lag: lags?.every(Number.isFinite) ? Math.max(0, ...lags) : undefined,
    };
  });
}

/** @param {Page} page */
const zoneTable = (page) =>
  table(page, {
    id: 'cluster-zones',
    label: 'zones',
    search: false,
    key: (zone) => zone.name,
    columns: [
      { id: 'name', label: 'Zone', show: (zone) => [zone.name, zone.leadsTopology && [' ', badge('leads the topology', '')]] },
      {
        id: 'nodes',
        label: 'Nodes',
        show: (zone) => badge(`${number(zone.running)} of ${number(zone.nodes)} up`, zone.running === zone.nodes ? 'good' : 'bad'),
      },
      { id: 'homes', label: 'Home of', title: 'The broker sets that have this home zone', number: true },
      { id: 'leaders', label: 'Leaders', title: 'The broker sets that are led in this zone', number: true },
      { id: 'lag', label: 'Lag', title: 'Replication lag of the zone’s slowest replica, in log entries', number: true },
    ],
  });

/** @param {Page} page */
function cluster(page) {
  /** @type {HTMLElement | undefined} */
  let rename;
  const zones = zoneTable(page);
  const nodes = table(page, {
    id: 'cluster-nodes',
    label: 'nodes',
    search: false,
    key: (/** @type {NodeRow} */ node) => node.name,
    columns: [
      { id: 'name', label: 'Node', show: (node) => link(to.node(node.name), node.name) },
      {
        id: 'running',
        label: 'State',
        show: (node) =>
          !node.running
            ? badge('unreachable', 'bad')
            : node.mem_alarm || node.disk_free_alarm
              ? badge(node.mem_alarm ? 'memory alarm' : 'disk alarm', 'bad')
              : node.being_drained
                ? badge('maintenance', 'warn')
                : badge('up', 'good'),
      },
      { id: 'zone', label: 'Zone', sparse: true },
      { id: 'uptime', label: 'Uptime', number: true, format: age },
      { id: 'mem_used', label: 'Memory', number: true, format: bytes },
      { id: 'disk_free', label: 'Disk free', number: true, format: bytes },
      { id: 'version', label: 'Version', value: version },
    ],
  });
  return async () => {
    const [{ name }, overview, loaded, sets, doctor] = await Promise.all([
      page.api.get('cluster-name'),
      page.secondary('cluster tags', () => page.api.get('overview', { columns: 'cluster_tags' })),
      page.secondary('nodes', () => page.api.get('nodes')),
      page.leveret ? page.secondary('broker sets', () => page.api.maybe('leveret/sets')) : null,
      page.leveret ? page.secondary('health checks', () => page.api.maybe('leveret/doctor')) : null,
    ]);
    const members = loaded ?? [];
    const outage = findOutage(members, sets);
    const zoneList = zoneRows(members, sets);
    const findings = (doctor?.findings ?? []).filter((/** @type {Finding} */ finding) => !covers(outage, finding));
    const running = members.filter((/** @type {NodeRow} */ node) => node.running).length;
    const versions = [...new Set(members.map(version).filter(Boolean))];
    rename ??= page.user.can('administrator') ? renameForm(page, name) : undefined;
    return [
      h(
        'div',
        { class: 'title' },
        h('h1', name),
        loaded &&
          (running === members.length
            ? badge('all nodes up', 'good')
            : badge(`${plural(members.length - running, 'node')} unreachable`, 'bad')),
      ),
      outageEntry(outage, doctor),
      findings.length > 0 &&
        h(
          'section',
          { class: 'attention', 'aria-label': 'Needs attention' },
          h(
            'ul',
            { class: 'findings' },
            findings.map((/** @type {Finding} */ one, /** @type {number} */ at) =>
              h(
                'li',
                { key: at },
                badge(one.severity, one.severity === 'critical' ? 'bad' : 'warn'),
                h('div', h('p', h('strong', one.subject), ': ', one.problem), one.action && h('p', { class: 'hint' }, one.action)),
              ),
            ),
          ),
        ),
      zoneList.length > 0 && section('cluster-zones', 'Zones', zones.show(zoneList), { count: zoneList.length }),
      section('cluster-nodes', 'Nodes', loaded ? nodes.show(members) : notLoaded(), { count: loaded?.length }),
      section(
        'cluster-details',
        'Details',
        facts([
          ['Nodes', loaded && `${number(running)} of ${number(members.length)} up`],
          ['Broker sets', doctor && link('#/sets', number(doctor.sets))],
          ['Versions', versions.length > 1 && `${versions.join(', ')} (rolling upgrade in progress)`],
          ['Tags', args(overview?.cluster_tags)],
        ]),
      ),
      rename && section('cluster-rename', 'Cluster name', rename, { open: true }),
    ];
  };
}

/** @param {Page} page @param {string} currentName */
const renameForm = (page, currentName) =>
  form({
    id: 'cluster-name',
    submit: 'Change name',
    keep: true,
    fields: [
      {
        name: 'name',
        label: 'Name',
        value: currentName,
        required: true,
        hint: 'Identifies this cluster to clients when they connect.',
      },
    ],
    send: async ({ name }) => {
      await page.api.put('cluster-name', { name });
      // Reload, because the header of every page shows the cluster name.
      location.reload();
    },
  });
