// Small UI components that most pages use.
import { path } from './api.js';
import { open } from './dialog.js';
import { h } from './dom.js';
import { argument } from './format.js';
import { recall, remember } from './store.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * A collapsible section. The browser remembers under `id` whether it is open.
 * @param {string} id
 * @param {Child} title
 * @param {Child} content
 * @param {{ open?: boolean, count?: number }} [options]
 */
export function section(id, title, content, { open = true, count } = {}) {
  /** @param {Event} event */
  const toggled = (event) => remember(`section.${id}`, /** @type {HTMLDetailsElement} */ (event.target).open);
  return h(
    'details',
    { class: 'section', key: id, open: recall(`section.${id}`, open), ontoggle: toggled, 'data-testid': `section-${id}` },
    h('summary', h('h2', title), count !== undefined && h('span', { class: 'count' }, String(count))),
    h('div', { class: 'content' }, content),
  );
}

/** A “?” button that opens an explanation. @param {string} title @param {Child} text */
export const help = (title, text) =>
  h('button', {
    type: 'button',
    class: 'help',
    'aria-label': `Help: ${title}`,
    'data-testid': 'help',
    onclick: () =>
      open(title, (close) => [h('div', { class: 'text' }, text), h('div', { class: 'buttons' }, h('button', { onclick: close }, 'Close'))]),
  });

/**
 * One “?” button for several statistics, if any has an explanation.
 * @param {string} title @param {{ label: string, title?: string }[]} items
 */
export const glossary = (title, items) =>
  items.some((item) => item.title) && help(title, facts(items.map((item) => [item.label, item.title])));

/** @typedef {[name: string, value: Child, help?: string]} Fact */

/** A list of names and values. Rows without a value are omitted. @param {Fact[]} rows */
export const facts = (rows) =>
  h(
    'dl',
    { class: 'facts' },
    rows
      .filter(([, value]) => value !== undefined && value !== null && value !== '' && value !== false)
      .map(([name, value, text]) => h('div', { key: name }, h('dt', name, text && help(name, text)), h('dd', value))),
  );

/** @typedef {'good' | 'warn' | 'bad' | ''} Tone */

/** A badge, such as a state or a feature. @param {Child} text @param {Tone} [tone] @param {string} [title] */
export const badge = (text, tone = '', title) => h('span', { class: `badge ${tone}`, title }, text);

/**
 * A bar that shows how much of a limit is used.
 * @param {number} used
 * @param {number} limit
 * @param {Child} text
 * @param {Tone} [tone]
 * @param {string} [label]
 */
export function meter(used, limit, text, tone = 'good', label = 'used') {
  const percent = limit > 0 ? Math.min(100, (100 * used) / limit) : 0;
  return h(
    'div',
    { class: `meter ${tone}` },
    h(
      'div',
      {
        class: 'track',
        role: 'meter',
        'aria-label': label,
        'aria-valuemin': 0,
        'aria-valuemax': 100,
        'aria-valuenow': Math.round(percent),
      },
      h('div', { style: { width: `${percent}%` } }),
    ),
    h('span', text),
  );
}

/** The placeholder for an empty list: an explanation, and suggested next steps. @param {Child} text @param {...Child} next */
export const empty = (text, ...next) => h('div', { class: 'empty' }, h('p', text), ...next);

/** Builds the route of an object's page: `to.queue('/', 'orders')`. */
export const to = {
  /** @param {string} vhost @param {string} name */
  queue: (vhost, name) => `#/${path`queues/${vhost}/${name}`}`,
  /** @param {string} vhost @param {string} name The default exchange is `amq.default` in routes. */
  exchange: (vhost, name) => `#/${path`exchanges/${vhost}/${name || 'amq.default'}`}`,
  /** @param {string} name */
  connection: (name) => `#/${path`connections/${name}`}`,
  /** @param {string} name */
  channel: (name) => `#/${path`channels/${name}`}`,
  /** @param {string} name */
  node: (name) => `#/${path`nodes/${name}`}`,
  /** @param {string} vhost @param {string} name */
  policy: (vhost, name) => `#/${path`policies/${vhost}/${name}`}`,
  /** @param {string} vhost @param {string} name */
  topic: (vhost, name) => `#/${path`topics/${vhost}/${name}`}`,
  /** @param {string} vhost @param {string} clientId */
  mqttSession: (vhost, clientId) => `#/${path`mqtt/sessions/${vhost}/${clientId}`}`,
  /** @param {string} vhost @param {string} topic @param {string} name */
  subscription: (vhost, topic, name) => `#/${path`subscriptions/${vhost}/${topic}/${name}`}`,
};

/** @param {string} href @param {Child} text */
export const link = (href, text) => h('a', { href }, text);

/** A table of arguments, or nothing when it is empty. @param {Record<string, unknown> | undefined} table */
export const args = (table) => {
  const entries = Object.entries(table ?? {});
  return (
    entries.length > 0 &&
    h(
      'ul',
      { class: 'args' },
      entries.map(([key, value]) => h('li', { key }, h('span', key), ' ', h('code', argument(value) || '""'))),
    )
  );
};

/** Starts a file download in the browser. @param {string} name @param {BlobPart} content @param {string} type */
export function download(name, content, type) {
  const url = URL.createObjectURL(new Blob([content], { type }));
  const anchor = document.createElement('a');
  anchor.href = url;
  anchor.download = name;
  anchor.click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

/** Copies text to the clipboard. @param {string} text */
export async function copy(text) {
  // The Clipboard API is unavailable on pages served without TLS.
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const area = document.createElement('textarea');
  area.value = text;
  (document.querySelector('dialog[open]') ?? document.body).append(area);
  area.select();
  const copied = document.execCommand('copy');
  area.remove();
  if (!copied) throw new Error('The browser blocked access to the clipboard. Select the text and copy it manually.');
}
