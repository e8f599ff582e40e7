// SNS and CMQ topics and their subscriptions. The pages are read-only, because clients manage both through those APIs.
import { path } from '../lib/api.js';
import { args, badge, empty, facts, link, section, to } from '../lib/components.js';
import { h } from '../lib/dom.js';
import { bytes, date, number } from '../lib/format.js';
import { table } from '../lib/table.js';

/** @typedef {import('../lib/page.js').Page} Page */

/** @type {import('../lib/page.js').PageModule} */
export default {
  nav: [
    { label: 'Topics', href: '#/topics', group: 'Messages', order: 12, leveret: true, path: () => 'leveret/topics?page=1&page_size=1' },
    {
      label: 'Subscriptions',
      href: '#/subscriptions',
      group: 'Messages',
      order: 14,
      leveret: true,
      path: () => 'leveret/subscriptions?page=1&page_size=1',
    },
  ],
  routes: {
    '#/topics': topicList,
    '#/topics/:vhost/:name': topicPage,
    '#/subscriptions': subscriptionList,
    '#/subscriptions/:vhost/:topic/:name': subscriptionPage,
  },
};

/** @type {Record<string, string>} */
const PROTOCOLS = { queue: 'Queue', http: 'HTTP', mail: 'E-mail', sms: 'SMS' };
/** @type {Record<string, string>} */
const FORMATS = { plain: 'Unchanged message', cmq: 'CMQ JSON', sns: 'SNS JSON' };
/** @type {Record<string, string>} */
const RETRY_SCHEDULES = {
  backoff: '3 retries, each after 10 to 20 seconds',
  decay: 'For a day, with delays that grow to 512 seconds',
  policy: 'As set by the SNS delivery policy',
};
/** @type {Record<string, string>} */
const ROUTING = { tags: 'Tags or filter policies', keys: 'Binding keys' };
/** @type {Record<string, [import('../lib/components.js').Tone, string]>} */
const STATES = {
  active: ['', 'The subscription receives the topic’s messages'],
  failing: ['bad', 'The last delivery attempt failed'],
  pending: ['warn', 'The endpoint has not confirmed the subscription, so it receives no messages'],
};
const HELP = {
  backlog: 'Messages that have not been delivered yet, including those that wait for a retry',
  delivered: 'Messages that the endpoint accepted',
  filtered: 'Messages that the filter tags or the filter policy excluded',
  failed: 'Delivery attempts that failed',
  retries: 'Delivery attempts other than a message’s first',
  dead_lettered: 'Undeliverable messages that were moved to the dead-letter queue',
  dropped: 'Undeliverable messages that were discarded, because the subscription has no dead-letter queue',
};
/** The labels of the delivery counters. @type {[keyof typeof HELP, string][]} */
const COUNTERS = [
  ['delivered', 'Delivered'],
  ['filtered', 'Filtered out'],
  ['failed', 'Failed attempts'],
  ['retries', 'Retries'],
  ['dead_lettered', 'Dead-lettered'],
  ['dropped', 'Dropped'],
];
/** The subscription fields that search conditions can use. */
const FIELDS = {
  name: 'name',
  vhost: 'vhost',
  topic: 'topic',
  state: 'state',
  protocol: 'protocol',
  endpoint: 'endpoint',
  backlog: 'messages',
  retries: 'delivery_stats.retries',
  dropped: 'delivery_stats.dropped',
};

/** @param {SubscriptionRow} subscription */
const stateBadge = ({ state }) => badge(state, ...(STATES[state] ?? []));

/** @param {SubscriptionRow} subscription */
const endpoint = ({ protocol, vhost, endpoint }) => (protocol === 'queue' ? link(to.queue(vhost, endpoint), endpoint) : endpoint);

/** A subscription's filters in one line. @param {SubscriptionRow} subscription */
const filterSummary = ({ filter_tags: tags, binding_keys: keys, filter_policy: policy }) =>
  [tags.length > 0 && `tags: ${tags.join(', ')}`, keys.length > 0 && `keys: ${keys.join(', ')}`, policy].filter(Boolean).join('; ');

/** Limits the width of a table cell. The tooltip has the full text. @param {string} text @param {import('../lib/dom.js').Child} [shown] */
const clipped = (text, shown = text) => text && h('span', { class: 'clipped', title: text }, shown);

/** @param {Page} page */
const vhostColumn = (page) => ({ id: 'vhost', label: 'Virtual host', hidden: page.vhosts.length < 2 || page.vhost !== '' });

/** @param {Page} page */
function topicList(page) {
  const topics = table(page, {
    id: 'topics',
    label: 'topics',
    path: () => page.within('leveret/topics'),
    narrow: ['name', 'subscriptions'],
    columns: [
      vhostColumn(page),
      { id: 'name', label: 'Name', show: (/** @type {TopicRow} */ topic) => link(to.topic(topic.vhost, topic.name), topic.name) },
      { id: 'fifo', label: 'Type', format: (fifo) => (fifo ? 'FIFO' : 'standard') },
      { id: 'routing', label: 'Filtering', format: (routing) => ROUTING[routing] },
      { id: 'subscriptions', label: 'Subscriptions', number: true },
      { id: 'owner', label: 'Created by' },
      { id: 'created_at', label: 'Created', number: true, format: date },
    ],
    empty: empty(
      'There are no topics.',
      h('p', { class: 'hint' }, 'Clients create topics through the SNS and CMQ APIs. For AMQP topic exchanges, see Exchanges.'),
    ),
  });
  return async () => [h('h1', 'Topics'), await topics.load()];
}

/** The subscriptions of one topic, or of all topics. @param {Page} page @param {{ vhost: string, name: string }} [topic] */
const subscriptionTable = (page, topic) =>
  table(page, {
    id: topic ? 'topic-subscriptions' : 'subscriptions',
    label: 'subscriptions',
    path: () => (topic ? path`leveret/subscriptions/${topic.vhost}/${topic.name}` : page.within('leveret/subscriptions')),
    key: (/** @type {SubscriptionRow} */ one) => `${one.vhost}/${one.topic}/${one.name}`,
    fields: FIELDS,
    views: [
      { name: 'All subscriptions', view: { pattern: '', sort: '', reverse: false } },
      { name: 'Failing', view: { pattern: 'state=failing', sort: 'messages', reverse: true } },
      { name: 'With dropped messages', view: { pattern: 'dropped>0', sort: 'delivery_stats.dropped', reverse: true } },
    ],
    narrow: ['name', 'state', 'messages'],
    columns: [
      ...(topic
        ? []
        : [
            vhostColumn(page),
            {
              id: 'topic',
              label: 'Topic',
              show: (/** @type {SubscriptionRow} */ one) => clipped(one.topic, link(to.topic(one.vhost, one.topic), one.topic)),
            },
          ]),
      { id: 'name', label: 'Name', show: (one) => clipped(one.name, link(to.subscription(one.vhost, one.topic, one.name), one.name)) },
      { id: 'state', label: 'State', show: stateBadge },
      { id: 'protocol', label: 'Protocol', hidden: true, format: (protocol) => PROTOCOLS[protocol] },
      { id: 'endpoint', label: 'Endpoint', show: (one) => clipped(one.endpoint, endpoint(one)) },
      { id: 'filter', label: 'Filter', fixed: false, sparse: true, value: filterSummary, show: (one) => clipped(filterSummary(one)) },
      { id: 'messages', label: 'Backlog', title: HELP.backlog, number: true },
      ...COUNTERS.map(([id, label]) => ({
        id: `delivery_stats.${id}`,
        label,
        title: HELP[id],
        number: true,
        hidden: !['retries', 'dropped'].includes(id),
      })),
      {
        id: 'delivery_stats.last_error.reason',
        label: 'Last error',
        sparse: true,
        show: (one) => clipped(one.delivery_stats?.last_error?.reason),
      },
    ],
    empty: empty('There are no subscriptions.', h('p', { class: 'hint' }, 'Clients subscribe to topics through the SNS and CMQ APIs.')),
  });

/** @param {Page} page */
function subscriptionList(page) {
  const subscriptions = subscriptionTable(page);
  return async () => [h('h1', 'Subscriptions'), await subscriptions.load()];
}

/** @param {Page} page */
function topicPage(page) {
  const { vhost, name } = page.params;
  const subscriptions = subscriptionTable(page, { vhost, name });
  return async () => {
    /** @type {TopicRow} */
    const topic = await page.api.get(path`leveret/topics/${vhost}/${name}`);
    return [
      h('p', { class: 'crumbs' }, link('#/topics', 'Topics'), page.vhosts.length > 1 && ` › ${vhost}`),
      h('div', { class: 'title' }, h('h1', name), topic.fifo && badge('FIFO')),
      section('topic-subscriptions', 'Subscriptions', await subscriptions.load(), { count: topic.subscriptions }),
      section(
        'topic-details',
        'Details',
        facts([
          [
            'Exchange',
            link(to.exchange(vhost, name), name),
            'The topic’s exchange shows its message rates. AMQP clients can publish to it.',
          ],
          ['Filtering', ROUTING[topic.routing]],
          ['Maximum message size', topic.max_message_size && bytes(topic.max_message_size)],
          ['Tags', args(topic.tags)],
          ['Created by', topic.owner],
          ['Created', topic.created_at && date(topic.created_at)],
        ]),
      ),
    ];
  };
}

/** @param {Page} page */
function subscriptionPage(page) {
  const { vhost, topic, name } = page.params;
  return async () => {
    const subscription = await page.api.get(path`leveret/subscriptions/${vhost}/${topic}/${name}`);
    return [
      h(
        'p',
        { class: 'crumbs' },
        link('#/subscriptions', 'Subscriptions'),
        page.vhosts.length > 1 && ` › ${vhost}`,
        ' › ',
        link(to.topic(vhost, topic), topic),
      ),
      h('div', { class: 'title' }, h('h1', name), stateBadge(subscription)),
      failureNotice(subscription),
      section('subscription-deliveries', 'Deliveries', deliveries(subscription)),
      section('subscription-details', 'Details', details(subscription)),
    ];
  };
}

/** @param {SubscriptionRow} subscription */
const failureNotice = ({ delivery_stats: stats, dead_letter_queue: deadLetterQueue }) =>
  Boolean(stats?.failing_since) &&
  h(
    'section',
    { class: 'attention outage', 'aria-label': 'Failing deliveries', 'data-testid': 'subscription-failure' },
    h('p', h('strong', `Every delivery has failed since ${date(stats.failing_since)}:`), ` ${stats.last_error.reason}`),
    h(
      'p',
      { class: 'hint' },
      'Repair the endpoint, or delete the subscription. When its retries are used up, a message is ',
      deadLetterQueue ? `moved to queue ${deadLetterQueue}.` : 'dropped.',
    ),
  );

/** @param {SubscriptionRow} subscription */
function deliveries(subscription) {
  const { vhost, queue, delivery_stats: stats } = subscription;
  if (!queue) return h('p', 'This subscription is a binding, so messages go directly to queue ', endpoint(subscription), '.');
  return [
    h(
      'div',
      { class: 'columns' },
      facts([
        ['Backlog', h('span', { 'data-testid': 'backlog' }, number(subscription.messages)), HELP.backlog],
        ['In flight or awaiting retry', number(subscription.messages_unacknowledged)],
        ['Backlog queue', link(to.queue(vhost, queue), queue)],
        ['Last delivery', stats.last_delivered_at ? date(stats.last_delivered_at) : 'None'],
        ['Last error', stats.last_error ? [stats.last_error.reason, h('p', { class: 'hint' }, date(stats.last_error.at))] : 'None'],
      ]),
      facts(COUNTERS.map(([id, label]) => [label, h('span', { 'data-testid': `count-${id}` }, number(stats[id])), HELP[id]])),
    ),
    h('p', { class: 'hint' }, 'The counters are summed over all reachable nodes. A node’s counters restart when it restarts.'),
  ];
}

/** @param {SubscriptionRow} subscription */
function details(subscription) {
  const { vhost, protocol, filter_policy: policy, dead_letter_queue: deadLetterQueue } = subscription;
  return h(
    'div',
    { class: 'columns' },
    facts([
      ['Protocol', PROTOCOLS[protocol]],
      ['Endpoint', endpoint(subscription), protocol === 'http' ? 'The URL’s user name, password and query are hidden.' : undefined],
      ['Message format', FORMATS[subscription.format]],
      ['Retry schedule', protocol === 'http' && RETRY_SCHEDULES[subscription.retry]],
      ['Dead-letter queue', deadLetterQueue ? link(to.queue(vhost, deadLetterQueue), deadLetterQueue) : 'None'],
    ]),
    facts([
      ['Filter', !filterSummary(subscription) && 'None'],
      ['Filter tags', subscription.filter_tags.join(', ')],
      ['Binding keys', subscription.binding_keys.join(', ')],
      [`Filter policy (message ${subscription.filter_policy_scope})`, policy && h('code', policy)],
      ['Created by', subscription.owner],
      ['Created', subscription.created_at && date(subscription.created_at)],
    ]),
  );
}
