// The limits of a virtual host or a user: a text summary, and the form that sets them.
import { path } from './api.js';
import { form } from './form.js';
import { number } from './format.js';

/** @typedef {'vhost' | 'user'} Kind */

/** @type {Record<Kind, [string, string][]>} */
export const LIMITS = {
  vhost: [
    ['max-connections', 'Max connections'],
    ['max-queues', 'Max queues'],
  ],
  user: [
    ['max-connections', 'Max connections'],
    ['max-channels', 'Max channels'],
  ],
};

/** Summarises the limits. A negative value means no limit. @param {Kind} kind @param {Record<string, number>} [values] */
export const describeLimits = (kind, values = {}) =>
  LIMITS[kind]
    .filter(([key]) => values[key] >= 0)
    .map(([key, label]) => `${label} ${number(values[key])}`)
    .join(', ');

/**
 * Create it once, after the current limits have loaded.
 * @param {import('./page.js').Page} page
 * @param {Kind} kind
 * @param {string} name
 * @param {Record<string, number>} [values]
 * @param {() => void} [done] closes the dialog that contains the form
 */
export const limitsForm = (page, kind, name, values = {}, done) =>
  form({
    id: `${kind}-limits`,
    submit: 'Set limits',
    keep: true,
    cancel: done,
    fields: LIMITS[kind].map(([key, label], at) => ({
      name: key,
      label,
      kind: 'number',
      value: values[key] >= 0 ? String(values[key]) : '',
      hint: at === 1 ? 'Leave empty for no limit; 0 allows none. Existing connections, channels and queues are not affected.' : undefined,
      check: (value) => (value < 0 ? 'The limit must be 0 or greater.' : undefined),
    })),
    send: async (typed) => {
      for (const [key] of LIMITS[kind]) {
        const where = path`${`${kind}-limits`}/${name}/${key}`;
        if (typed[key] === '') await page.api.delete(where);
        else await page.api.put(where, { value: typed[key] });
      }
      done?.();
      page.refresh();
      return `Limits updated for ${name}.`;
    },
  });
