// The sessions and links of an AMQP 1.0 connection.
import { path } from './api.js';
import { args, empty, link, section, to } from './components.js';
import { bytes, text } from './format.js';
import { notLoaded } from './secondary.js';
import { table } from './table.js';

/** @typedef {import('./table.js').Column<any>} Column Sessions and links have no generated row type. */

/** @param {ConnectionRow} connection */
export const isAmqp10 = (connection) => Boolean(connection.protocol?.endsWith('AMQP 1-0'));

/** @type {Column[]} */
const SESSION_COLUMNS = [
  { id: 'channel_number', label: 'Session', title: 'The channel number that the client chose for the session', number: true },
  { id: 'handle_max', label: 'Handle max', number: true, hidden: true },
  { id: 'next_incoming_id', label: 'Next incoming ID', number: true },
  { id: 'incoming_window', label: 'Incoming window', title: 'Transfer frames that the client may still send', number: true },
  { id: 'next_outgoing_id', label: 'Next outgoing ID', number: true },
  { id: 'remote_incoming_window', label: 'Remote incoming window', title: 'Transfer frames that the broker may still send', number: true },
  { id: 'remote_outgoing_window', label: 'Remote outgoing window', number: true, hidden: true },
  { id: 'outgoing_unsettled_deliveries', label: 'Unsettled', title: 'Deliveries that the client has not settled yet', number: true },
];

/** Adds the columns that incoming and outgoing links share. @param {Column[]} own @returns {Column[]} */
const linkColumns = (own) => [
  { id: 'channel_number', label: 'Session', number: true },
  { id: 'handle', label: 'Handle', number: true },
  { id: 'link_name', label: 'Name' },
  ...own,
  { id: 'delivery_count', label: 'Delivery count', number: true },
  { id: 'credit', label: 'Credit', title: 'Messages that the sender may still send on this link', number: true },
  {
    id: 'max_message_size',
    label: 'Max message size',
    number: true,
    hidden: true,
    format: (size) => (typeof size === 'number' ? bytes(size) : text(size)),
  },
];

/** @param {any} one */
const linkKey = (one) => `${one.channel_number} ${one.handle}`;

/**
 * Create it once per visit. The result loads and renders the sections of a connection.
 * @param {import('./page.js').Page} page
 */
export function sessionSections(page) {
  const sessions = table(page, {
    id: 'sessions',
    label: 'sessions',
    search: false,
    key: (one) => String(one.channel_number),
    columns: SESSION_COLUMNS,
    empty: empty('This connection has no sessions.'),
  });
  const incoming = table(page, {
    id: 'incoming-links',
    label: 'incoming links',
    search: false,
    key: linkKey,
    columns: linkColumns([
      { id: 'target_address', label: 'Target address', title: 'Empty if each message names its own target' },
      { id: 'snd_settle_mode', label: 'Settle mode' },
      { id: 'unconfirmed_messages', label: 'Unconfirmed', title: 'Messages that the broker has not confirmed yet', number: true },
    ]),
    empty: empty('The client has no links that send messages.'),
  });
  const outgoing = table(page, {
    id: 'outgoing-links',
    label: 'outgoing links',
    search: false,
    key: linkKey,
    columns: linkColumns([
      { id: 'source_address', label: 'Source address' },
      { id: 'queue_name', label: 'Queue', show: (one) => one.queue_name && link(to.queue(one.vhost, one.queue_name), one.queue_name) },
      { id: 'send_settled', label: 'Settle mode', value: (one) => (one.send_settled ? 'settled' : 'unsettled') },
      {
        id: 'filter',
        label: 'Filters',
        fixed: false,
        show: (one) => args(Object.fromEntries((one.filter ?? []).map((/** @type {any} */ { name, value }) => [name, value]))),
      },
    ]),
    empty: empty('The client has no links that receive messages.'),
  });
  return async (/** @type {ConnectionRow} */ { name, vhost }) => {
    /** @type {any[] | undefined} */
    const all = await page.secondary('sessions', () => page.api.get(path`connections/${name}/sessions`));
    if (!all) return section('connection-sessions', 'Sessions', notLoaded());
    const [publishing, consuming] = ['incoming_links', 'outgoing_links'].map((kind) =>
      all.flatMap((session) => session[kind].map((/** @type {any} */ one) => ({ ...one, vhost, channel_number: session.channel_number }))),
    );
    return [
      section('connection-sessions', 'Sessions', sessions.show(all), { count: all.length }),
      section('connection-incoming-links', 'Incoming links', incoming.show(publishing), { count: publishing.length }),
      section('connection-outgoing-links', 'Outgoing links', outgoing.show(consuming), { count: consuming.length }),
    ];
  };
}
