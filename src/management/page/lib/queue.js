// Helpers shared by the pages of a single queue.
import { path } from './api.js';
import { h } from './dom.js';
import { link, to } from './parts.js';

/** @typedef {import('./page.js').Page} Page */

/**
 * The route of one of a queue's tabs.
 * @param {string} vhost
 * @param {string} name
 * @param {string} [part]
 * @param {Record<string, any>} [query]
 */
export function part(vhost, name, part = '', query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== '');
  const search = new URLSearchParams(given.map(([key, value]) => [key, String(value)])).toString();
  return `${to.queue(vhost, name)}${part && `/${part}`}${search && `?${search}`}`;
}

/**
 * The tabs of a queue. They are shown only for Leveret, because RabbitMQ has a single page per queue.
 * @param {Page} page
 * @param {{ vhost: string, name: string, type?: string }} queue
 * @param {string} [here]
 */
export function parts(page, { vhost, name, type }, here = '') {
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
    all.map(([id, label]) => h('a', { key: id, href: part(vhost, name, id), 'aria-current': id === here ? 'page' : undefined }, label)),
  );
}

/**
 * The breadcrumbs, title and tabs of a queue's page.
 * @param {Page} page
 * @param {{ vhost: string, name: string, type?: string }} queue
 * @param {string} here
 * @param {string} title
 */
export const head = (page, queue, here, title) => [
  h(
    'p',
    { class: 'crumbs' },
    link('#/queues', 'Queues and Streams'),
    page.vhosts.length > 1 && ` › ${queue.vhost}`,
    ' › ',
    link(to.queue(queue.vhost, queue.name), queue.name),
  ),
  h('h1', title),
  parts(page, queue, here),
];

/**
 * A form field for the name of a destination queue.
 * @param {Page} page
 * @param {string} vhost
 * @param {string} name the source queue
 * @param {Partial<import('./form.js').Field>} [more]
 * @returns {import('./form.js').Field}
 */
export const another = (page, vhost, name, more) => ({
  name: 'to',
  label: 'Destination queue',
  required: true,
  check: (value) => (value === name ? 'The destination must be a different queue.' : undefined),
  suggest: async (text) =>
    (await page.api.get(path`queues/${vhost}`, { page: 1, page_size: 20, name: text, columns: 'name' })).items.map(
      (/** @type {any} */ one) => one.name,
    ),
  ...more,
});

/** Whether the user can publish to queues by name. @param {Page} page @param {string} vhost */
export const mayPublish = (page, vhost) => page.may('write', vhost, 'amq.default');

/** Throws a readable error if the queue does not exist. @param {Page} page @param {string} vhost @param {string} name */
export const exists = (page, vhost, name) =>
  page.api.get(path`queues/${vhost}/${name}`, { columns: 'name' }).catch((error) => {
    throw error.status === 404
      ? new Error(`Queue ${name} does not exist in virtual host ${vhost}. Check the name, or declare the queue first.`)
      : error;
  });
