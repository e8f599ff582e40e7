// Browses a queue's messages without consuming them. The filter is part of the URL, so users can bookmark and share it.
import { path } from '../lib/api.js';
import { messageCopier } from '../lib/copies.js';
import { act } from '../lib/dialog.js';
import { h } from '../lib/dom.js';
import { form } from '../lib/form.js';
import { age, argument, bytes, date, number, plural, time } from '../lib/format.js';
import { publishedHeaders, without } from '../lib/message.js';
import { filteredMove, describeCount } from '../lib/moves.js';
import { empty, link, to } from '../lib/components.js';
import { amqp10String, bytesOf, textOf } from '../lib/payload.js';
import { isAddressable, selectionActions } from '../lib/selection.js';
import { queueHeader, queueTabHref } from '../lib/queue.js';
import { notLoaded } from '../lib/secondary.js';
import { recall } from '../lib/store.js';
import { table } from '../lib/table.js';
import { consumerOf, deathHistory, headersOf, viewer } from '../lib/viewer.js';
import { TIME_HINT, toApiTime, toInputText } from '../lib/time-input.js';

/** @typedef {import('../lib/page.js').Page} Page */
/** @import { Action, Column } from '../lib/table.js' */

/** @type {import('../lib/page.js').PageModule} */
export default { routes: { '#/queues/:vhost/:name/messages': browse } };

/**
 * Each state: its API name, its label, the text for an empty list, and the queue field that counts it.
 * @type {[string, string, string, string?][]}
 */
const STATES = [
  ['ready', 'Ready', 'No ready messages.', 'messages_ready'],
  ['leased', 'Unacked', 'No unacknowledged messages.', 'messages_unacknowledged'],
  ['delayed', 'Delayed', 'No delayed messages. Publish with the x-delay header to delay a message.', 'messages_delayed'],
  ['dead', 'Dead-lettering', 'No messages are waiting to be sent to the dead letter exchange.', 'messages_dlx'],
  ['consumed', 'Consumed', 'No consumed messages are retained. To retain them, use the x-rewind argument or a rewind policy.'],
];
const TIMES = ['since', 'until'];
const FILTERS = ['text', 'routing_key', 'message_id', 'correlation_id', 'header', ...TIMES];
/** The list loads this many bytes of each body. */
const TRUNCATE_AT = 10_000;
/** The limits of “Copy all”. Larger sets need a shovel. */
const COPIED_MAX = 10_000;
const COPIED_BYTES_MAX = 64 << 20;
const PROPERTIES = ['message_id', 'correlation_id', 'content_type', 'content_encoding', 'type', 'app_id', 'reply_to', 'priority'];

/** Maps the URL of each page reached by “Next” to the URL of the previous page. @type {Map<string, string>} */
const previousPages = new Map();

/** @param {Page} page */
function browse(page) {
  const { vhost, name } = page.params;
  const at = path`queues/${vhost}/${name}`;
  const where = path`leveret/queues/${vhost}/${name}/messages`;
  const parameters = Object.fromEntries(page.query);
  const state = STATES.find(([id]) => id === parameters.state) ?? STATES[0];
  const filters = Object.fromEntries(FILTERS.filter((key) => parameters[key]).map((key) => [key, parameters[key]]));
  const count = Number(parameters.count) || 50;
  const filtered = Object.keys(filters).length > 0;
  /**
   * The result of the last search. Automatic refreshes keep it, so that rows do not move while the user reads them.
   * @type {{ items: BrowsedMessage[], next: number | null, scanned: number, at: number, unreadable: number, skipped: number[] } | null}
   */
  let found = null;
  /** Increases when `found` is discarded, so that a read that began earlier is discarded too. */
  let generation = 0;
  let reading = false;
  let type = '';

  /** @param {import('../lib/api.js').Query} change */
  const address = (change) => queueTabHref(vhost, name, 'messages', { ...parameters, ...change });

  async function search() {
    const startedAt = Date.now();
    const from = Number(parameters.skip) || 0;
    let [next, unreadable] = [from, 0];
    for (;;) {
      /** @type {MessagePage} */
      const response = await page.api.get(where, { state: state[0], ...filters, count, skip: next, truncate: TRUNCATE_AT });
      unreadable += response.unreadable ?? 0;
      // A request can scan many messages without a match, so continue for up to 3 seconds.
      if (response.items.length > 0 || response.next === null || Date.now() - startedAt > 3000) {
        const items = response.items.map((item) => ({ ...item, name: item.position }));
        return {
          items,
          next: response.next,
          scanned: (response.next ?? next) - from,
          at: Date.now(),
          unreadable,
          skipped: response.skipped_sets ?? [],
        };
      }
      next = response.next;
    }
  }
  async function load() {
    const startedAs = generation;
    const response = await search();
    if (startedAs === generation) found = response;
  }
  const reload = () => {
    [found, generation] = [null, generation + 1];
    return page.refresh();
  };

  /** Loads a message with its full body. @param {BrowsedMessage & { isFull?: boolean }} item */
  async function loadFull(item) {
    if (item.isFull || item.payload_bytes <= TRUNCATE_AT) return item;
    const { published_at: since, position } = item;
    // Search by publish time. The message may be gone, so limit the number of pages.
    for (let [skip, pages] = [0, 0]; pages < 5; pages += 1) {
      const query = { state: state[0], since, until: since, count: 1000, truncate: item.payload_bytes, skip };
      /** @type {MessagePage} */
      const { items, next } = await page.api.get(where, query);
      const same = items.find((one) => one.position === position);
      if (same) return same;
      if (next === null) break;
      skip = next;
    }
    throw new Error('This message was consumed or dropped after the list was loaded.');
  }

  /** Loads all matching messages with their full bodies. */
  async function loadAllMatches() {
    const items = [];
    let size = 0;
    for (let skip = 0; ;) {
      /** @type {MessagePage} */
      const response = await page.api.get(where, { state: state[0], ...filters, count: 1000, skip, truncate: COPIED_BYTES_MAX });
      items.push(...response.items.map((item) => ({ ...item, isFull: true })));
      size += response.items.reduce((sum, one) => sum + one.payload_bytes, 0);
      if (items.length > COPIED_MAX || size > COPIED_BYTES_MAX)
        throw new Error(
          `Cannot copy more than ${number(COPIED_MAX)} messages or ${bytes(COPIED_BYTES_MAX)} at once. ` +
            'Narrow the filter, or move the messages instead.',
        );
      if (response.next === null) return items;
      skip = response.next;
    }
  }

  const copyTo = messageCopier(page, { vhost, name, loadFull });
  const move = filteredMove(page, { vhost, name, filters, count: countMatches });

  /** Returns the number of matches as text. If counting takes too long, the number is a lower bound. */
  async function countMatches() {
    const startedAt = Date.now();
    for (let [skip, sum] = [0, 0]; ;) {
      /** @type {MessagePage} */
      const { items, next } = await page.api.get(where, { ...filters, count: 1000, skip, truncate: 0 });
      sum += items.length;
      if (next === null || Date.now() - startedAt > 3000) return describeCount(sum, next === null);
      skip = next;
    }
  }

  const selection = selectionActions(page, { vhost, name, reload });
  /** Whether the broker can remove this message individually. It cannot if it is unacked or consumed. @param {BrowsedMessage} item */
  const isRemovable = (item) => isAddressable(item) && type !== 'stream' && ['ready', 'delayed'].includes(state[0]);
  /** @type {Action<BrowsedMessage>[]} */
  const actions = [{ label: 'Copy…', run: copyTo, allowed: () => page.may('write', vhost) }];
  const list = messageTable(page, state[0], () => found?.at ?? 0, {
    show: (row) =>
      viewer(
        page,
        { vhost, name, loadFull, deleteOriginal: isRemovable(row) ? selection.deleteOriginal : undefined },
        found?.items ?? [row],
        row,
      ),
    actions,
  });
  const searchForm = filterForm(parameters, (values) => {
    const target = queueTabHref(vhost, name, 'messages', { state: state[0] === 'ready' ? '' : state[0], ...values });
    if (target === location.hash) reload();
    else page.go(target);
  });

  const copyAll = async () => {
    reading = true;
    page.refresh();
    /** @type {BrowsedMessage[]} */
    let items = [];
    await act(async () => (items = await loadAllMatches()));
    reading = false;
    page.refresh();
    if (items.length > 0) await copyTo(items);
  };

  const pager = () => {
    if (!found) return false;
    const here = location.hash;
    const next = found.next !== null && address({ skip: found.next });
    if (next) previousPages.set(next, here);
    const back = previousPages.get(here) ?? (parameters.skip && address({ skip: '' }));
    const some = found.items.length > 0;
    return h(
      'div',
      { class: 'toolbar' },
      h(
        'span',
        { class: 'total', 'data-testid': 'looked' },
        some && `${plural(found.items.length, 'message')} as of ${time(found.at)}. Browsing does not consume them.`,
      ),
      back && link(back, previousPages.has(here) ? '‹ Previous' : '‹ First'),
      next && h('a', { href: next, 'data-testid': 'next' }, some ? `Next ${number(count)} ›` : 'Continue search ›'),
      some &&
        h(
          'span',
          { class: 'tools' },
          movable() &&
            h(
              'button',
              { class: 'quiet', 'data-testid': 'move-all', onclick: () => act(move.openDialog) },
              filtered ? 'Move all matches…' : 'Move all…',
            ),
          page.may('write', vhost) &&
            h(
              'button',
              { class: 'quiet', 'data-testid': 'copy-all', disabled: reading, onclick: copyAll },
              reading ? 'Reading…' : filtered ? 'Copy all matches…' : 'Copy all…',
            ),
        ),
    );
  };

  const movable = () => move.can && state[0] === 'ready' && type !== 'stream';
  let [moving, result] = [false, ''];

  return async () => {
    if (!page.leveret)
      return [
        h('h1', 'Messages'),
        empty('This broker cannot browse messages. Use “Get messages” on the queue’s page.', link(to.queue(vhost, name), name)),
      ];
    const { running, summary, shown } = await move.poll();
    // Reload the list after a move. A short move can finish between two polls, so check its summary too.
    if ((moving && !running) || summary !== result) reload();
    [moving, result] = [running, summary];
    const [queue] = await Promise.all([
      page.api.get(at, { columns: 'name,vhost,type,messages_ready,messages_unacknowledged,messages_delayed,messages_dlx' }),
      found ?? page.secondary('messages', load),
    ]);
    type = queue.type;
    if (actions.length === 1 && found?.items.some(isRemovable)) actions.push(...selection.actions);
    const nothing = !found
      ? notLoaded()
      : found.next !== null
        ? empty(`No match in the first ${number(found.scanned)} messages.`)
        : filtered
          ? empty('No messages match the filter.', link(queueTabHref(vhost, name, 'messages', { state: state[0] }), 'Show all'))
          : empty(state[2]);
    return [
      queueHeader(page, queue, 'messages', `Messages in ${name}`),
      shown,
      summary && h('div', { class: 'attention fine', role: 'status', 'data-testid': 'moved' }, h('p', h('strong', summary))),
      h(
        'div',
        { class: 'card' },
        h(
          'div',
          { class: 'tabs', role: 'navigation', 'aria-label': 'State' },
          STATES.filter(([id]) => queue.type !== 'stream' || id === 'ready').map(([id, label, , countField]) =>
            h(
              'a',
              {
                key: id,
                href: address({ state: id, skip: '' }),
                'aria-current': id === state[0] ? 'page' : undefined,
                'data-testid': `state-${id}`,
              },
              label,
              countField && queue[countField] > 0 && h('span', { class: 'count' }, ` ${number(queue[countField])}`),
            ),
          ),
        ),
        searchForm,
        found && found.items.length > 0 ? list.show(found.items) : nothing,
        found && found.unreadable > 0 && h('p', { class: 'failure' }, `${plural(found.unreadable, 'message')} could not be read.`),
        found?.skipped.map((set) => h('p', { class: 'failure' }, `Broker set ${set} is unavailable, so its messages are not shown.`)),
        pager(),
      ),
    ];
  };
}

/** @param {Record<string, string>} parameters @param {(values: Record<string, any>) => void} go */
function filterForm(parameters, go) {
  /** @type {[string, string, string][]} */
  const texts = [
    ['text', 'Payload contains', ''],
    ['routing_key', 'Routing key', 'a.*.#'],
    ['message_id', 'Message ID', ''],
    ['correlation_id', 'Correlation ID', ''],
    ['header', 'Header', 'name=value'],
    ['since', 'Published since', '1h30m'],
    ['until', 'Published until', '2027-01-31 12:00'],
  ];
  const root = form({
    id: 'look',
    submit: 'Search',
    keep: true,
    fields: [
      ...texts.map(([key, label]) => ({
        name: key,
        label,
        value: TIMES.includes(key) ? toInputText(parameters[key] ?? '') : parameters[key],
        check: (/** @type {string} */ value) =>
          key === 'header' && value && !/[=:]/.test(value) ? 'Use the form name=value, such as tenant=t1.' : undefined,
      })),
      { name: 'count', label: 'Page size', kind: 'select', value: parameters.count, options: ['50', '200', '1000'] },
    ],
    send: async (values) => {
      const times = { since: toApiTime(values.since), until: toApiTime(values.until) };
      go({ ...values, ...times, count: values.count === '50' ? '' : values.count });
    },
  });
  root.classList.add('inline');
  for (const [key, , example] of texts) root.querySelector(`[name=${key}]`)?.setAttribute('placeholder', example);
  for (const key of TIMES) root.querySelector(`[name=${key}]`)?.setAttribute('title', TIME_HINT);
  return root;
}

/** The start of the payload, on one line. @param {BrowsedMessage} message */
function preview(message) {
  const start = { ...message, payload: message.payload.slice(0, 400) };
  const text = textOf(amqp10String(start) ?? bytesOf(start));
  return text === null ? '(binary)' : text.replace(/\s+/g, ' ').slice(0, 160);
}

/**
 * @param {Page} page @param {string} state @param {() => number} now
 * @param {{ show: (row: BrowsedMessage) => void, actions: Action<BrowsedMessage>[] }} handlers
 */
function messageTable(page, state, now, { show, actions }) {
  /** @param {string} name @returns {Column<BrowsedMessage>} */
  const header = (name) => ({
    id: `header ${name}`,
    label: name,
    group: 'Headers',
    hidden: true,
    value: (row) => headersOf(row)[name],
  });
  // These columns are shown only if a message has a value for them.
  /** @type {Column<BrowsedMessage>} */
  const properties = {
    id: 'properties',
    label: 'Properties',
    fixed: false,
    value: (row) => without(row.properties, 'headers'),
    show: (row) => h('span', { class: 'cut' }, pairs(distinctiveProperties(row))),
  };
  /** @type {Column<BrowsedMessage>} */
  const headers = {
    id: 'headers',
    label: 'Headers',
    fixed: false,
    value: headersOf,
    show: (row) => h('span', { class: 'cut' }, pairs(publishedHeaders(headersOf(row)))),
  };
  /** @type {Column<BrowsedMessage>} */
  const sourceQueue = {
    id: 'died',
    label: 'Source queue',
    value: (row) => deathHistory(row)[0]?.queue,
    show: (row) => {
      const last = deathHistory(row)[0];
      return last && h('span', { class: 'cut' }, `${last.queue} `, h('span', { class: 'hint' }, String(last.reason)));
    },
  };
  /** @type {Column<BrowsedMessage>[]} */
  const columns = [
    {
      id: 'position',
      label: 'Position',
      title: 'Position in the log',
      show: (row) => h('button', { class: 'link', 'data-testid': 'show-message', onclick: () => show(row) }, row.position),
    },
    {
      id: 'published_at',
      label: 'Age',
      title: 'Time since the message was published',
      number: true,
      value: (row) => now() - row.published_at,
      show: (row) => h('span', { title: date(row.published_at) }, age(Math.max(0, now() - row.published_at))),
    },
    { id: 'published', label: 'Published', hidden: true, value: (row) => row.published_at, format: date },
    { id: 'payload_bytes', label: 'Size', number: true, format: bytes },
    { id: 'exchange', label: 'Exchange', hidden: true },
    { id: 'routing_key', label: 'Routing key', show: (row) => h('code', { class: 'cut' }, row.routing_key) },
    ...(state === 'leased'
      ? /** @type {Column<BrowsedMessage>[]} */ ([
          { id: 'consumer.consumer_tag', label: 'Consumer', show: (row) => consumerOf(row) },
          { id: 'leased_until', label: 'Lease expires', time: true, format: (value) => (value ? time(value) : '–') },
        ])
      : []),
    ...(state === 'delayed' ? /** @type {Column<BrowsedMessage>[]} */ ([{ id: 'visible_at', label: 'Visible at', format: date }]) : []),
    ...(state === 'dead' ? /** @type {Column<BrowsedMessage>[]} */ ([{ id: 'reason', label: 'Reason' }]) : []),
    { id: 'expires_at', label: 'Expires', hidden: true, format: date },
    {
      id: 'acquired_count',
      label: 'Deliveries',
      title: 'Number of times the message was delivered',
      number: true,
      hidden: true,
    },
    { id: 'delivery_count', label: 'Failed', title: 'Failed deliveries', number: true, hidden: true },
    properties,
    headers,
    sourceQueue,
    { id: 'payload', label: 'Payload', fixed: false, value: preview, show: (row) => h('code', { class: 'cut' }, preview(row)) },
    ...PROPERTIES.map((key) => ({ id: `properties.${key}`, label: key, group: 'Properties', hidden: true })),
    // Header columns that the user selected stay even if no message has that header.
    ...Object.entries(recall('table.messages.columns', {}))
      .filter(([id, on]) => on && id.startsWith('header '))
      .map(([id]) => header(id.slice(7))),
  ];
  const rows = table(page, {
    id: 'messages',
    label: 'messages',
    search: false,
    key: (/** @type {BrowsedMessage} */ row) => `${row.position} ${row.published_at}`,
    columns,
    actions,
  });
  return {
    /** @param {BrowsedMessage[]} items */
    show(items) {
      const names = new Set(items.flatMap((item) => Object.keys(headersOf(item))));
      for (const name of [...names].sort()) if (!columns.some((column) => column.id === `header ${name}`)) columns.push(header(name));
      properties.hidden = !items.some((item) => Object.keys(distinctiveProperties(item)).length > 0);
      headers.hidden = !items.some((item) => Object.keys(publishedHeaders(headersOf(item))).length > 0);
      sourceQueue.hidden = !items.some((item) => deathHistory(item).length > 0);
      return rows.show(items);
    },
  };
}

/**
 * The properties that distinguish messages, identifying ones first. Properties that most messages share are omitted.
 * @param {BrowsedMessage} message
 */
const distinctiveProperties = ({ properties }) => {
  const { message_id, type, correlation_id, ...rest } = without(properties, 'headers', 'delivery_mode', 'content_type');
  return Object.fromEntries(Object.entries({ message_id, type, correlation_id, ...rest }).filter(([, value]) => value !== undefined));
};

/** @param {Record<string, unknown>} values */
const pairs = (values) =>
  Object.entries(values)
    .slice(0, 6)
    .map(([key, value], at) => [at > 0 && '  ', h('span', { class: 'hint', key }, `${key} `), argument(value).slice(0, 80)]);
