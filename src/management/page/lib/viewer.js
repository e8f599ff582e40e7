// The message viewer: a dialog that shows one message at a time, with its payload, dead-letter history and actions.
import { login, path } from './api.js';
import { channelRoute } from './consumers.js';
import { act, open } from './dialog.js';
import { element, h, render } from './dom.js';
import { age, bytes, date, number, plural } from './format.js';
import { toFormValues, publishedHeaders, publishForm, without } from './message.js';
import { args, badge, copy, download, facts, link, to } from './components.js';
import { bytesOf, payloadView } from './payload.js';

/** @typedef {import('./page.js').Page} Page */

/** @param {BrowsedMessage} message @returns {Record<string, any>} */
export const headersOf = (message) => message.properties.headers ?? {};

/** @param {BrowsedMessage} message */
export const consumerOf = ({ consumer }) =>
  consumer?.channel_details?.name
    ? link(channelRoute(consumer.channel_details), consumer.consumer_tag)
    : (consumer?.consumer_tag ?? 'disconnected');

/** The entries of a message's x-death header, most recent first. @param {BrowsedMessage} message @returns {any[]} */
export const deathHistory = (message) => {
  const list = headersOf(message)['x-death'];
  return Array.isArray(list) ? list.filter((one) => one && typeof one === 'object') : [];
};

/**
 * Opens the viewer at `item`. The user can step through `items`.
 * @param {Page} page
 * @param {{ vhost: string, name: string, loadFull: (item: BrowsedMessage) => Promise<BrowsedMessage>,
 *   deleteOriginal?: (item: BrowsedMessage) => Promise<unknown> }} context
 *   `deleteOriginal` deletes a message after its edited copy is published, if the broker supports that
 * @param {BrowsedMessage[]} items
 * @param {BrowsedMessage} item
 */
export function viewer(page, { vhost, name, loadFull, deleteOriginal }, items, item) {
  let at = Math.max(0, items.indexOf(item));
  let close = () => {};
  /** @param {KeyboardEvent} event */
  const onkeydown = ({ key, target }) => {
    const next = at + (key === 'ArrowRight' ? 1 : key === 'ArrowLeft' ? -1 : NaN);
    if (items[next] && !(/** @type {HTMLElement} */ (target).matches('pre, input'))) show(next);
  };
  const root = element(h('div', { class: 'wide', tabindex: -1, autofocus: true, onkeydown }));
  /** @param {number} next */
  const show = async (next) => {
    at = next;
    const truncated = items[at];
    let message = truncated;
    let failure = '';
    try {
      message = await loadFull(truncated);
    } catch (error) {
      failure = `${/** @type {Error} */ (error).message} The payload below is truncated.`;
    }
    const tools = [
      h(
        'button',
        {
          class: 'quiet',
          'data-testid': 'copy-command',
          onclick: () => act(() => copy(curlCommand(vhost, message, page.user.name)), 'Copied the curl command.'),
        },
        'Copy as curl',
      ),
      h('button', { class: 'quiet', 'data-testid': 'download', onclick: () => save(message) }, 'Download'),
    ];
    const payload = await payloadView(message, failure === '' && tools);
    // The user may have moved to another message while this one loaded.
    if (at !== next) return;
    const { headers = {}, ...properties } = message.properties;
    const history = deathHistory(message);
    /** @param {number} step @param {string} label @param {string} title the keyboard shortcut */
    const go = (step, label, title) =>
      h('button', { disabled: !items[at + step], title, onclick: () => show(at + step), 'data-testid': `step${step}` }, label);
    render(
      root,
      h(
        'div',
        { class: 'toolbar' },
        h('span', { class: 'total', role: 'status' }, `${number(at + 1)} of ${number(items.length)}`),
        h('span', { class: 'tools' }, go(-1, '‹ Previous', '←'), go(1, 'Next ›', '→')),
      ),
      failure && h('p', { class: 'failure', role: 'alert' }, failure),
      h(
        'div',
        { class: 'columns', 'data-testid': 'message' },
        facts([
          ['Position', message.position],
          ['Published', [date(message.published_at), ' (', age(Math.max(0, Date.now() - message.published_at)), ' ago)']],
          ['Exchange', message.exchange || '(AMQP default)'],
          ['Routing key', message.routing_key && h('code', message.routing_key)],
          ['Size', bytes(message.payload_bytes)],
          ['Consumer', message.consumer !== undefined && consumerOf(message)],
          ['Lease expires', message.leased_until && date(message.leased_until)],
          ['Visible at', message.visible_at && date(message.visible_at)],
          ['Expires', message.expires_at && date(message.expires_at)],
          [
            'Delivered',
            message.acquired_count > 0 && `${plural(message.acquired_count, 'time')}, ${number(message.delivery_count)} failed`,
          ],
          ['Dead-letter reason', message.reason && badge(message.reason, 'warn')],
        ]),
        facts([
          ['Properties', args(properties)],
          ['Headers', args(history.length > 0 ? publishedHeaders(headers) : headers)],
          [
            'Dead-letter history',
            history.length > 0 &&
              h(
                'ul',
                history.map((one, key) =>
                  h(
                    'li',
                    { key },
                    link(to.queue(vhost, String(one.queue)), String(one.queue)),
                    ` ${one.reason}, ${plural(Number(one.count ?? 1), 'time')}, ${date(Number(one.time) * 1000)}`,
                  ),
                ),
              ),
          ],
        ]),
      ),
      payload,
      h(
        'div',
        { class: 'buttons' },
        // Only traced messages have this header.
        headers['x-message-uid'] &&
          page.user.can('monitoring') &&
          link(`#/trace?${new URLSearchParams({ vhost, uid: headers['x-message-uid'] })}`, 'View trace'),
        !failure &&
          page.may('write', vhost) &&
          h(
            'button',
            {
              'data-testid': 'edit',
              onclick: async () => {
                const initial = await toFormValues(message);
                close();
                edit(page, { vhost, name, deleteOriginal }, message, initial);
              },
            },
            'Edit and republish…',
          ),
        h('button', { onclick: close }, 'Close'),
      ),
    );
    // At either end of the list the focused button becomes disabled. Move the focus, so that the arrow keys keep working.
    if (document.activeElement?.matches(':disabled')) root.focus();
  };
  open('Message', (end) => {
    close = end;
    show(at);
    return root;
  });
}

/**
 * @param {Page} page
 * @param {{ vhost: string, name: string, deleteOriginal?: (item: BrowsedMessage) => Promise<unknown> }} context
 * @param {BrowsedMessage} message
 * @param {Record<string, any>} initial
 */
function edit(page, { vhost, name, deleteOriginal }, message, initial) {
  const sourceQueue = deathHistory(message)[0]?.queue;
  /** @type {[string, string, string][]} */
  const targets = [
    ...(sourceQueue && sourceQueue !== name
      ? /** @type {[string, string, string][]} */ ([['', sourceQueue, `${sourceQueue} (source queue)`]])
      : []),
    ['', name, `${name} (this queue)`],
    ...(message.exchange
      ? /** @type {[string, string, string][]} */ ([[message.exchange, message.routing_key, `${message.exchange} (original exchange)`]])
      : []),
  ];
  open('Edit and republish', (close) => [
    !deleteOriginal && h('p', { class: 'hint' }, 'This publishes a new message. The original is not changed.'),
    publishForm(page, { vhost, targets, initial, done: close, deleteOriginal: deleteOriginal && (() => deleteOriginal(message)) }),
  ]);
}

/** @param {BrowsedMessage} message */
function save(message) {
  const type = message.properties.content_type ?? 'application/octet-stream';
  const gzipSuffix = message.properties.content_encoding === 'gzip' ? '.gz' : '';
  const extension = type.includes('json') ? 'json' : type.includes('xml') ? 'xml' : type.startsWith('text/') ? 'txt' : 'bin';
  const name = String(message.properties.message_id ?? message.position).replace(/[^\w.-]+/g, '_');
  download(`${name}.${extension}${gzipSuffix}`, bytesOf(message), 'application/octet-stream');
}

/**
 * Builds a curl command that publishes the same message. curl prompts for the password. After an OAuth 2 login, the command takes
 * a token from the variable `TOKEN`.
 * @param {string} vhost
 * @param {BrowsedMessage} message
 * @param {string} user
 */
function curlCommand(vhost, message, user) {
  const { payload, payload_encoding, routing_key, properties } = message;
  const url = new URL(path`api/exchanges/${vhost}/${message.exchange || 'amq.default'}/publish`, document.baseURI);
  const body = JSON.stringify({ routing_key, payload, payload_encoding, properties: without(properties, 'user_id') });
  const quoted = `'${user.replaceAll("'", `'\\''`)}'`;
  const credentials = login.usesToken() ? '-H "authorization: Bearer $TOKEN"' : `-u ${quoted}`;
  return `curl ${credentials} -H 'content-type: application/json' -d @- '${url.href.replaceAll("'", '%27')}' <<'MESSAGE'\n${body}\nMESSAGE\n`;
}
