// The links and lag columns of all consumer lists. The columns are omitted if the broker does not report lag.
import { to } from './components.js';
import { age, number, rate } from './format.js';

/** The route of a consumer's channel, or of its connection for MQTT, which has no channels. @param {ConsumerChannel} details */
export const channelRoute = (details) => (details.number === 0 ? to.connection(details.connection_name) : to.channel(details.name));

/** @param {import('./page.js').Page} page @returns {import('./table.js').Column[]} */
export const lagColumns = (page) =>
  page.leveret
    ? [
        {
          id: 'messages_unacknowledged',
          label: 'Unacked',
          title: 'Messages delivered to the consumer and not yet acknowledged',
          number: true,
          format: number,
        },
        {
          id: 'oldest_unacknowledged_age',
          label: 'Oldest unacked',
          title: 'Time since the oldest unacknowledged message was delivered',
          number: true,
          format: age,
        },
        {
          id: 'ack_rate',
          label: 'Ack',
          title: 'Acknowledgements per second',
          number: true,
          format: rate,
        },
      ]
    : [];

/** The overview lists consumers that hold an unacknowledged message for at least this many ms. */
const SLOW_CONSUMER_AGE = 60_000;

/** Returns up to five slow consumers, slowest first. @param {import('./page.js').Page} page @returns {Promise<ConsumerRow[]>} */
export async function slowestConsumers(page) {
  const query = { page: 1, page_size: 5, sort: 'oldest_unacknowledged_age', sort_reverse: true };
  const response = await page.api.get(page.within('consumers'), query);
  return (response.items ?? response)
    .slice(0, 5)
    .filter((/** @type {ConsumerRow} */ one) => Number(one.oldest_unacknowledged_age) >= SLOW_CONSUMER_AGE);
}
