// MQTT sessions with their subscriptions, and retained messages.
import { path } from '../lib/api.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { actEach, confirm } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { age, bytes, date, number, plural } from '../lib/format.js';
import { loadOutage, staleNotice } from '../lib/outage.js';
import { payloadView } from '../lib/payload.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/outage.js').Outage | null} Outage */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [{ label: 'MQTT', href: '#/mqtt', group: 'Messages', order: 20, leveret: true, tag: 'monitoring' }],
  routes: {
    '#/mqtt': lists,
    '#/mqtt/sessions/:vhost/:name': session,
    '#/mqtt/retained/:vhost/:name': retained,
  },
};

const NAMES_SHOWN = 8;

/** @template Row @typedef {{ noun: string, effect: string, address: (row: Row) => string }} Kind */

/** @type {Kind<{ vhost: string, name: string } | Page['params']>} */
const SESSION = {
  noun: 'session',
  effect: 'A session loses its subscriptions and all its queued messages. Its client is disconnected, and its will is published.',
  address: (row) => path`leveret/mqtt/sessions/${row.vhost}/${row.name}`,
};

/** @type {Kind<{ vhost: string, name: string } | Page['params']>} */
const RETAINED = {
  noun: 'retained message',
  effect: 'New subscribers no longer receive a deleted message. Current subscribers are not notified.',
  address: (row) => path`leveret/mqtt/retained/${row.vhost}/${row.name}`,
};

/**
 * Deletes objects after a confirmation.
 * @template {{ name?: string, filter?: string }} Row
 * @param {Page} page @param {Kind<Row>} kind @param {Row[]} rows
 */
async function remove(page, kind, rows) {
  const action = `Delete ${plural(rows.length, kind.noun)}`;
  const text = [
    rows.slice(0, NAMES_SHOWN).map((row) => h('p', h('code', row.name ?? row.filter))),
    rows.length > NAMES_SHOWN && h('p', `and ${number(rows.length - NAMES_SHOWN)} more`),
    h('p', kind.effect),
  ];
  if (!(await confirm({ title: `${action}?`, text, action }))) return false;
  return actEach(
    rows,
    (row) => page.api.delete(kind.address(row)),
    (count) => `${count} deleted.`,
  );
}

/**
 * @template {{ name?: string, filter?: string }} Row
 * @param {Page} page @param {Kind<Row>} kind @returns {import('../lib/table.js').Action<Row>[]}
 */
const deletion = (page, kind) =>
  page.user.can('administrator') ? [{ label: 'Delete', danger: true, run: (rows) => remove(page, kind, rows) }] : [];

/** The MQTT pages are useful even if the state of the cluster fails to load. @param {Page} page @returns {Promise<Outage>} */
const outageIfKnown = async (page) => (await page.secondary('broker sets', () => loadOutage(page))) ?? null;

/** The broker sets store the sessions and the retained messages. @param {Outage} outage */
const staleLists = (outage) =>
  outage !== null &&
  outage.sets.length > 0 &&
  staleNotice('The lists on this page may be incomplete or out of date.', [
    link('#/sets', plural(outage.sets.length, 'broker set')),
    outage.sets.length > 1 ? ' have' : ' has',
    ' no leader. Sessions and retained messages that are stored there cannot be opened or deleted.',
  ]);

/** The topology stores the subscriptions. @param {Outage} outage */
const staleSubscriptions = (outage) =>
  outage?.topology && staleNotice('The subscriptions may be out of date.', [link('#/sets', 'The topology'), ' has no leader.']);

/** A session still names its node after that node has become unreachable. @param {MqttSessionRow} row @param {Outage} outage */
const stateName = (row, outage) => (outage?.down.some((name) => name === row.node) ? 'unknown' : row.state);

/** @param {MqttSessionRow} row @param {Outage} outage */
function state(row, outage) {
  const name = stateName(row, outage);
  if (name === 'unknown') return badge(name, 'warn', 'The client was connected to a node that is now unreachable.');
  return badge(name, name === 'connected' ? 'good' : '');
}

/** @param {Page} page */
function lists(page) {
  /** @type {Outage} */
  let outage = null;
  const vhost = { id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' };
  // A dash would mean that the time is unknown.
  const expiryCell = (/** @type {MqttSessionRow | RetainedRow} */ row) => (row.expires_at ? date(row.expires_at) : 'not set');
  const expiry = { id: 'expires_at', label: 'Expires', number: true, format: date, show: expiryCell };
  const sessions = table(page, {
    id: 'mqtt-sessions',
    label: 'sessions',
    path: () => page.within('leveret/mqtt/sessions'),
    prepare: (/** @type {MqttSessionRow} */ row) => ({ ...row, state: stateName(row, outage) }),
    searchesLocally: () => outage !== null,
    fields: { vhost: 'vhost', state: 'state', node: 'node', subscriptions: 'subscription_count', will: 'will.topic' },
    columns: [
      vhost,
      { id: 'name', label: 'Client ID', show: (row) => link(to.mqttSession(row.vhost, row.name), row.name) },
      { id: 'state', label: 'State', show: (row) => state(row, outage) },
      { id: 'node', label: 'Node' },
      { id: 'will.topic', label: 'Will topic', sparse: true },
      { id: 'subscription_count', label: 'Subscriptions', number: true },
      expiry,
    ],
    actions: deletion(page, SESSION),
    empty: empty('No MQTT sessions were found.'),
  });
  const messages = table(page, {
    id: 'mqtt-retained',
    label: 'retained messages',
    path: () => page.within('leveret/mqtt/retained'),
    fields: { vhost: 'vhost', qos: 'qos', size: 'payload_bytes' },
    columns: [
      vhost,
      {
        id: 'name',
        label: 'Topic',
        show: (/** @type {RetainedRow} */ row) => link(`#/${path`mqtt/retained/${row.vhost}/${row.name}`}`, row.name),
      },
      { id: 'qos', label: 'QoS', number: true },
      { id: 'payload_bytes', label: 'Size', number: true, format: bytes },
      expiry,
    ],
    actions: deletion(page, RETAINED),
    empty: empty('No retained messages were found.'),
  });
  return async () => {
    outage = await outageIfKnown(page);
    return [
      h('h1', 'MQTT'),
      staleLists(outage) || staleSubscriptions(outage),
      section('mqtt-sessions', 'Sessions', await sessions.load()),
      page.user.can('administrator') && section('mqtt-retained', 'Retained messages', await messages.load()),
    ];
  };
}

/** @param {number | null} interval */
function lifetime(interval) {
  if (interval === null) return 'Never';
  return interval === 0 ? 'When its connection ends' : `${age(interval)} after its connection ends`;
}

/** @param {Page} page */
function session(page) {
  const address = SESSION.address(page.params);
  const actions = deletion(page, {
    noun: 'subscription',
    effect: 'The client is not notified. It still receives the messages that are already queued.',
    address: (/** @type {MqttSubscriptionRow} */ row) => address + path`/subscriptions/${row.filter}`,
  });
  const subscriptions = table(page, {
    id: 'session-subscriptions',
    label: 'subscriptions',
    key: (row) => JSON.stringify([row.filter, row.qos]),
    columns: [
      { id: 'filter', label: 'Topic filter', show: (row) => h('code', row.filter) },
      { id: 'qos', label: 'QoS' },
      { id: 'queue', label: 'Queue', show: (row) => link(to.queue(page.params.vhost, row.queue), row.queue) },
    ],
    actions: actions.map((action) => ({ ...action, allowed: (row) => !row.filter.startsWith('$share/') })),
    empty: empty('This session has no subscriptions.'),
  });
  return async () => {
    /** @type {[MqttSessionDetails, Outage]} */
    const [found, outage] = await Promise.all([page.api.get(address), outageIfKnown(page)]);
    const { will } = found;
    const preposition = stateName(found, outage) === 'unknown' ? ' last connected to ' : ' to ';
    return [
      h('h1', `MQTT session ${found.name}`),
      staleSubscriptions(outage),
      facts([
        ['Virtual host', found.vhost],
        ['State', [state(found, outage), found.node && [preposition, link(to.node(found.node), found.node)]]],
        ['Expires', found.expires_at ? date(found.expires_at) : lifetime(found.expiry_interval_ms)],
        [
          'Will',
          will ? [h('code', will.topic), will.retain && ', retained', will.delay_ms > 0 && `, after ${age(will.delay_ms)}`] : 'None',
        ],
      ]),
      section('session-subscriptions', 'Subscriptions', subscriptions.show(found.subscriptions), { count: found.subscription_count }),
    ];
  };
}

/** @param {Page} page */
function retained(page) {
  /** The view keeps the user's choices until the payload changes. @type {{ payload: string, view: import('../lib/dom.js').Child }} */
  let shown = { payload: '', view: null };
  return async () => {
    /** @type {RetainedDetails} */
    const message = await page.api.get(RETAINED.address(page.params));
    if (shown.payload !== message.payload) shown = { payload: message.payload, view: await payloadView(message, null) };
    return [
      h('h1', `Retained message ${message.name}`),
      facts([
        ['Virtual host', message.vhost],
        ['QoS', String(message.qos)],
        ['Size', bytes(message.payload_bytes)],
        ['Expires', message.expires_at ? date(message.expires_at) : 'Never'],
        ['Properties', args(message.properties)],
      ]),
      shown.view,
    ];
  };
}
