// Helpers shared by the pages of a single queue.
import { path } from './api.js';
import { h } from './dom.js';
import { link, to } from './components.js';

/** @typedef {import('./page.js').Page} Page */

/**
 * The route of one of a queue's tabs.
 * @param {string} vhost
 * @param {string} name
 * @param {string} [tab]
 * @param {import('./api.js').Query} [query]
 */
export function queueTabHref(vhost, name, tab = '', query = {}) {
  const parameters = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
  const search = new URLSearchParams(parameters.map(([key, value]) => [key, String(value)])).toString();
  return `${to.queue(vhost, name)}${tab && `/${tab}`}${search && `?${search}`}`;
}

/**
 * The tabs of a queue. They are shown only for Leveret, because RabbitMQ has a single page per queue.
 * @param {Page} page
 * @param {{ vhost: string, name: string, type?: string }} queue
 * @param {string} [currentTab]
 */
export function queueTabs(page, { vhost, name, type }, currentTab = '') {
  if (!page.leveret) return false;
  const reads = page.may('read', vhost, name);
  const all = [
    ['', 'Queue'],
    ...(reads ? [['messages', 'Messages']] : []),
    ...(type !== 'stream' && page.may('configure', vhost, name) ? [['rewind', 'Rewind']] : []),
    ...(reads && page.user.can('policymaker') ? [type === 'stream' ? ['replay', 'Replay'] : ['redrive', 'Dead letters']] : []),
  ];
  return h(
    'div',
    { class: 'tabs', role: 'navigation', 'aria-label': 'This queue', 'data-testid': 'queue-parts' },
    all.map(([id, label]) =>
      h('a', { key: id, href: queueTabHref(vhost, name, id), 'aria-current': id === currentTab ? 'page' : undefined }, label),
    ),
  );
}

/**
 * The breadcrumbs, title and tabs of a queue's page.
 * @param {Page} page
 * @param {{ vhost: string, name: string, type?: string }} queue
 * @param {string} currentTab
 * @param {string} title
 */
export const queueHeader = (page, queue, currentTab, title) => [
  h(
    'p',
    { class: 'crumbs' },
    link('#/queues', 'Queues and Streams'),
    page.vhosts.length > 1 && ` › ${queue.vhost}`,
    ' › ',
    link(to.queue(queue.vhost, queue.name), queue.name),
  ),
  h('h1', title),
  queueTabs(page, queue, currentTab),
];

/** Names the subscription whose backlog a queue holds, if there is one. @param {QueueRow} queue */
export const subscriptionNote = ({ vhost, subscription }) =>
  subscription &&
  h(
    'div',
    { class: 'attention', 'data-testid': 'queue-subscription' },
    h(
      'p',
      'This queue holds the backlog of subscription ',
      link(to.subscription(vhost, subscription.topic, subscription.name), subscription.name),
      ' to topic ',
      link(to.topic(vhost, subscription.topic), subscription.topic),
      '. The broker delivers its messages to the subscription’s endpoint.',
    ),
  );

/**
 * A form field for the name of a destination queue.
 * @param {Page} page
 * @param {string} vhost
 * @param {string} name the source queue
 * @param {Partial<import('./form.js').Field>} [overrides]
 * @returns {import('./form.js').Field}
 */
export const destinationField = (page, vhost, name, overrides) => ({
  name: 'to',
  label: 'Destination queue',
  required: true,
  check: (value) => (value === name ? 'The destination must be a different queue.' : undefined),
  suggest: async (text) =>
    (await page.api.get(path`queues/${vhost}`, { page: 1, page_size: 20, name: text, columns: 'name' })).items.map(
      (/** @type {QueueRow} */ one) => one.name,
    ),
  ...overrides,
});

/** Whether the user can publish to queues by name. @param {Page} page @param {string} vhost */
export const mayPublish = (page, vhost) => page.may('write', vhost, 'amq.default');

/** Throws a readable error if the queue does not exist. @param {Page} page @param {string} vhost @param {string} name */
export const requireQueue = (page, vhost, name) =>
  page.api.get(path`queues/${vhost}/${name}`, { columns: 'name' }).catch((error) => {
    throw error.status === 404
      ? new Error(`Queue ${name} does not exist in virtual host ${vhost}. Check the name, or declare the queue first.`)
      : error;
  });
