// The subscriptions of an MQTT connection. The broker stores them as the bindings of the session's queues.
import { path } from './api.js';
import { empty, link, section, to } from './components.js';
import { h } from './dom.js';
import { knownQueueFields } from './outage.js';
import { countsBadge } from './partitions.js';
import { notLoaded } from './secondary.js';
import { table } from './table.js';

/** The broker shortens the queue names of a longer client ID, so the UI cannot derive them. */
const CLIENT_ID_BYTES_MAX = 255 - 'mqtt-subscription-qos0'.length;

/** @param {ConnectionRow} connection */
export const isMqtt = (connection) => Boolean(connection.protocol?.includes('MQTT'));

/** A binding has the filter as an argument if its routing key does not lead back to it. @param {BindingRow} binding */
const topicFilter = (binding) => binding.arguments?.['x-mqtt-filter'] ?? binding.routing_key.replaceAll('.', '/').replaceAll('*', '+');

/** A binding without subscription options has the QoS that ends its queue's name. @param {BindingRow} binding */
const qos = (binding) => binding.arguments?.['x-mqtt-subscription-opts']?.qos ?? Number(binding.destination.at(-1));

/** @param {import('./page.js').Page} page @param {string} vhost @param {string} clientId */
async function loadSubscriptions(page, vhost, clientId) {
  const prefix = `mqtt-subscription-${clientId}qos`;
  const { items } = await page.api.get(path`queues/${vhost}`, { page: 1, name: prefix });
  const subscriptions = [];
  for (const queue of items.map(knownQueueFields)) {
    if (![`${prefix}0`, `${prefix}1`].includes(queue.name)) continue;
    for (const binding of await page.api.get(path`queues/${vhost}/${queue.name}/bindings`))
      if (binding.source !== '') subscriptions.push({ ...binding, queue });
  }
  return subscriptions;
}

/** Create it once per visit. The result renders the section for a connection. @param {import('./page.js').Page} page */
export function mqttSections(page) {
  const list = table(page, {
    id: 'mqtt-subscriptions',
    label: 'subscriptions',
    search: false,
    key: (/** @type {BindingRow & { queue: QueueRow }} */ row) => JSON.stringify([row.source, row.destination, row.properties_key]),
    columns: [
      { id: 'filter', label: 'Topic filter', value: topicFilter, show: (row) => h('code', topicFilter(row)) },
      { id: 'qos', label: 'QoS', value: qos },
      {
        id: 'destination',
        label: 'Queue',
        show: ({ queue }) => [link(to.queue(queue.vhost, queue.name), queue.name), ' ', countsBadge(queue)],
      },
      { id: 'queue.messages_ready', label: 'Ready', group: 'Messages in the queue', number: true },
      { id: 'queue.messages_unacknowledged', label: 'Unacked', group: 'Messages in the queue', number: true },
    ],
    empty: empty('This session has no subscriptions of its own.'),
  });
  return async (/** @type {ConnectionRow} */ { vhost, client_properties: client }) => {
    if (new TextEncoder().encode(client.client_id).length > CLIENT_ID_BYTES_MAX) return null;
    const rows = await page.secondary('subscriptions', () => loadSubscriptions(page, vhost, client.client_id));
    const hasSessionPage = page.leveret && page.user.can('monitoring');
    const where = hasSessionPage
      ? [link(to.mqttSession(vhost, client.client_id), 'The session’s page'), ' has them, and the will and the expiry.']
      : 'The Consumers page shows their queues.';
    const shared = h('p', { class: 'hint' }, 'Shared subscriptions are not listed. ', where);
    return section('mqtt-subscriptions', 'Subscriptions', [rows ? list.show(rows) : notLoaded(), shared], { count: rows?.length });
  };
}
