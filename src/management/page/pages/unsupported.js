// Routes of RabbitMQ plugin pages that Leveret does not have. A user who follows a bookmark is pointed to the alternative.
import { h } from '../lib/dom.js';
import { empty, link } from '../lib/components.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @typedef {import('../lib/dom.js').Child} Child */

/** @type {import('../lib/page.js').PageModule} */
export default {
  routes: {
    '#/traces': traces,
    '#/traces/:node': traces,
    '#/traces/:node/:vhost/:name': traces,
    '#/top/ets': tables,
    '#/top/ets/:node': tables,
    '#/top/ets/:node/:count': tables,
    '#/process/:pid': tables,
  },
};

/** @param {string} title @param {string} explanation @param {...Child} alternatives */
const unsupportedPage = (title, explanation, ...alternatives) => [
  h('h1', title),
  h('div', { class: 'card' }, empty(explanation, ...alternatives.map((one) => h('p', one)))),
];

/** @param {Page} page */
function traces(page) {
  return () =>
    unsupportedPage(
      'Trace files',
      'This broker does not write trace files.',
      page.leveret &&
        page.user.can('monitoring') && [
          link('#/trace', 'Trace'),
          ' shows the timeline of a message: its publisher, routing and deliveries.',
        ],
      [
        'While tracing is enabled for a virtual host, every message is copied to the exchange amq.rabbitmq.trace. To enable it, ',
        page.user.can('administrator') ? ['see ', link('#/vhosts', 'Virtual Hosts')] : 'ask an administrator',
        '. Then bind a queue to that exchange.',
      ],
    );
}

/** @param {Page} page */
function tables(page) {
  return () =>
    unsupportedPage(
      'Processes and tables',
      'This broker has no Erlang processes or ETS tables.',
      page.user.can('monitoring') && [link('#/top', 'Busiest'), ' lists the queues and connections with the highest load.'],
      page.user.can('monitoring') && [link('#/nodes', 'Nodes'), ' shows each node’s memory, disk and file descriptor usage.'],
    );
}
