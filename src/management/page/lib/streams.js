// The publishers and consumers of the stream protocol, and the offsets and publisher sequences that a stream stores for them.
import { path } from './api.js';
import { args, badge, empty, link, section, to } from './components.js';
import { actEach, confirm } from './dialog.js';
import { plural } from './format.js';
import { notLoaded } from './secondary.js';
import { table } from './table.js';

/** @typedef {import('./page.js').Page} Page */
/** @import { Column } from './table.js' */

/** @param {Page} page */
export const supportsStreamProtocol = (page) =>
  page.leveret || Boolean(page.overview.listeners?.some((one) => one.protocol.startsWith('stream')));

/** @type {Column<StreamMember>} */
const STREAM_COLUMN = { id: 'queue.name', label: 'Stream', show: ({ queue }) => link(to.queue(queue.vhost, queue.name), queue.name) };
/** @type {Column<StreamMember>} */
const CONNECTION_COLUMN = {
  id: 'connection_details.name',
  label: 'Connection',
  show: ({ connection_details: { name } }) => link(to.connection(name), name),
};

/** @type {Column<StreamPublisherRow>[]} */
const PUBLISHER_COLUMNS = [
  { id: 'publisher_id', label: 'ID', number: true },
  { id: 'reference', label: 'Reference', title: 'The name under which the stream deduplicates the publisher’s messages' },
  { id: 'published', label: 'Published', number: true },
  { id: 'confirmed', label: 'Confirmed', number: true },
  { id: 'errored', label: 'Errored', number: true },
];

/** @type {Column<StreamConsumerRow>[]} */
const CONSUMER_COLUMNS = [
  { id: 'subscription_id', label: 'ID', number: true },
  { id: 'consumed', label: 'Consumed', number: true },
  { id: 'offset', label: 'Offset', title: 'The offset of the last message that was sent to the consumer', number: true },
  { id: 'offset_lag', label: 'Offset lag', title: 'Messages in the stream after that offset', number: true },
  { id: 'credits', label: 'Credits', title: 'Chunks that the broker may still send', number: true },
  {
    id: 'activity_status',
    label: 'Activity',
    title: 'In a group of single active consumers, one member is active and the others wait',
    show: (one) => badge(one.activity_status.replaceAll('_', ' '), one.active ? 'good' : ''),
  },
  { id: 'properties', label: 'Properties', fixed: false, show: (one) => args(one.properties) },
];

/** @template Row @param {string} id @param {string} title @param {ReturnType<typeof table<Row>>} list @param {Row[] | undefined} rows */
const listSection = (id, title, list, rows) => section(id, title, rows ? list.show(rows) : notLoaded(), { count: rows?.length });

/**
 * Returns a function that renders the sections of publishers and consumers.
 * @param {Page} page @param {'connection' | 'queue'} owner the kind of page that shows them
 */
function clientSections(page, owner) {
  /**
   * @template {StreamMember & Partial<StreamPublisherRow & StreamConsumerRow>} Row
   * @param {string} kind @param {Column<Row>[]} columns
   */
  const list = (kind, columns) =>
    table(page, {
      id: `${owner}-stream-${kind}`,
      label: `stream ${kind}`,
      search: false,
      key: (/** @type {Row} */ one) => `${one.connection_details.name} ${one.publisher_id ?? one.subscription_id}`,
      columns: [owner === 'queue' ? CONNECTION_COLUMN : STREAM_COLUMN, ...columns],
      empty: empty(`No ${kind} use this ${owner === 'queue' ? 'stream over the stream protocol' : 'connection'}.`),
    });
  const lists = { publishers: list('publishers', PUBLISHER_COLUMNS), consumers: list('consumers', CONSUMER_COLUMNS) };
  return (/** @type {StreamPublisherRow[] | undefined} */ publishers, /** @type {StreamConsumerRow[] | undefined} */ consumers) => [
    listSection(`${owner}-stream-publishers`, 'Stream publishers', lists.publishers, publishers),
    listSection(`${owner}-stream-consumers`, 'Stream consumers', lists.consumers, consumers),
  ];
}

/** Create it once per visit. The result loads and renders the sections of a stream connection. @param {Page} page */
export function streamConnectionSections(page) {
  const show = clientSections(page, 'connection');
  return async (/** @type {ConnectionRow} */ { vhost, name }) => {
    /** @param {string} kind */
    const load = (kind) => page.secondary(`stream ${kind}`, () => page.api.get(path`stream/connections/${vhost}/${name}/${kind}`));
    return show(...(await Promise.all([load('publishers'), load('consumers')])));
  };
}

/** @param {Page} page @param {string} at the API path of the stream's tracking @param {{ name: string }[]} offsets */
async function resetOffsets(page, at, offsets) {
  const subject = offsets.length === 1 ? `the offset of ${offsets[0].name}` : plural(offsets.length, 'offset');
  const text =
    'The stream forgets the stored position, but keeps its messages. A consumer that starts afterwards begins at its own default offset, ' +
    'so it may repeat or skip messages. A running consumer may store its offset again.';
  if (!(await confirm({ title: `Reset ${subject}?`, text, action: 'Reset' }))) return false;
  return actEach(
    offsets,
    (one) => page.api.delete(`${at}/${path`${one.name}`}`),
    (count) => `${count} reset.`,
  );
}

/** @param {Record<string, number> | undefined} byReference */
const trackingRows = (byReference) => byReference && Object.entries(byReference).map(([name, value]) => ({ name, value }));

/**
 * Create it once per visit. The result loads and renders the sections of a stream.
 * @param {Page} page @param {string} vhost @param {string} name
 */
export function streamSections(page, vhost, name) {
  const at = path`stream/${vhost}/${name}/tracking`;
  const show = clientSections(page, 'queue');
  const mayReset = page.leveret && page.user.can('administrator');
  const offsets = table(page, {
    id: 'stored-offsets',
    label: 'offsets',
    search: false,
    columns: [
      { id: 'name', label: 'Consumer reference' },
      { id: 'value', label: 'Offset', number: true },
    ],
    actions: mayReset ? [{ label: 'Reset', id: 'reset-offset', danger: true, run: (rows) => resetOffsets(page, at, rows) }] : [],
    empty: empty('No consumer has stored an offset.'),
  });
  const sequences = table(page, {
    id: 'publisher-sequences',
    label: 'sequences',
    search: false,
    columns: [
      { id: 'name', label: 'Publisher reference' },
      { id: 'value', label: 'Last publishing ID', title: 'The stream drops messages whose publishing ID is not higher', number: true },
    ],
    empty: empty('No publisher has used deduplication.'),
  });
  const loadConsumers = async () =>
    (await page.api.get(path`stream/consumers/${vhost}`)).filter((/** @type {StreamConsumerRow} */ one) => one.queue.name === name);
  return async () => {
    const [publishers, consumers, tracking] = await Promise.all([
      page.secondary('stream publishers', () => page.api.get(path`stream/publishers/${vhost}/${name}`)),
      page.secondary('stream consumers', loadConsumers),
      page.secondary('stored offsets', () => /** @type {Promise<StreamTracking>} */ (page.api.get(at))),
    ]);
    return [
      show(publishers, consumers),
      listSection('queue-offsets', 'Stored offsets', offsets, trackingRows(tracking?.offsets)),
      listSection('queue-sequences', 'Publisher sequences', sequences, trackingRows(tracking?.writers)),
    ];
  };
}
