// Formats numbers and times for display. Times use the browser's time zone.

const integers = new Intl.NumberFormat('en');
const short = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
const tenths = new Intl.NumberFormat('en', { minimumFractionDigits: 1, maximumFractionDigits: 1 });
const hundredths = new Intl.NumberFormat('en', { maximumFractionDigits: 2 });
const clock = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit', second: '2-digit' });
const minutes = new Intl.DateTimeFormat(undefined, { day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit' });
const dateTime = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'medium' });

/** Anything but a finite number is shown as a dash. @param {unknown} value @returns {value is number} */
const isKnown = (value) => Number.isFinite(value);

/** 12,345 @param {unknown} value */
export const number = (value) => (isKnown(value) ? integers.format(value) : '–');

/** 1,204/s; 56.8/s; 0.25/s @param {unknown} value per second */
export function rate(value) {
  if (!isKnown(value)) return '–';
  const digits = value >= 100 ? integers.format(Math.round(value)) : value >= 1 ? tenths.format(value) : hundredths.format(value);
  return `${digits}/s`;
}

/** 1.4 MiB @param {unknown} value */
export function bytes(value) {
  if (!isKnown(value)) return '–';
  let unit = 0;
  while (Math.abs(value) >= 1024 ** (unit + 1) && unit < 5) unit += 1;
  return `${short.format(value / 1024 ** unit)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit]}`;
}

/** 3 d 4 h; 12 s; 40 ms @param {unknown} ms */
export function age(ms) {
  if (!isKnown(ms)) return '–';
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const parts = [
    [Math.floor(ms / 86_400_000), 'd'],
    [Math.floor(ms / 3_600_000) % 24, 'h'],
    [Math.floor(ms / 60_000) % 60, 'min'],
    [Math.floor(ms / 1000) % 60, 's'],
  ];
  const first = parts.findIndex(([count]) => count);
  const shown = parts.slice(first, first + 2).filter(([count]) => count);
  return shown.map(([count, unit]) => `${count} ${unit}`).join(' ');
}

/** The local time of day. @param {number} ms since 1970 */
export const time = (ms) => clock.format(ms);

/** The local date and time, to the minute. @param {number} ms since 1970 */
export const day = (ms) => minutes.format(ms);

/** The local date and time, to the second. @param {number | string | null | undefined} when ms since 1970, or RFC 3339 */
export function date(when) {
  const parsed = new Date(when ?? NaN);
  return Number.isNaN(parsed.getTime()) ? '–' : dateTime.format(parsed);
}

/** Explanations of the message counts of a queue, a virtual host or the cluster. */
export const COUNT_HELP = {
  ready: 'Messages that are available for delivery',
  unacked: 'Messages delivered to consumers and not yet acknowledged',
  total: 'Ready plus unacknowledged messages',
  delayed: 'Messages whose delay has not elapsed. They count neither as ready nor in the total',
};

/** The sum, or NaN if any value is unknown. @param {(number | null | undefined)[]} values @returns {number} */
export const sum = (values) => values.reduce((/** @type {number} */ total, value) => total + (value ?? NaN), 0);

/** Every message that deleting this queue would lose, or NaN if that is unknown. @param {QueueRow} queue */
export const storedMessages = (queue) => sum([queue.messages, queue.messages_delayed ?? 0]);

/** Describes a queue's contents in a few words. @param {QueueRow} queue */
export function queueContents({ messages, messages_delayed: delayed }) {
  if (messages > 0) return plural(messages, 'message');
  if (delayed > 0) return `${number(delayed)} delayed`;
  return messages === 0 ? 'empty' : 'length unknown';
}

/** “3 messages”, “1 message” @param {number} count @param {string} one @param {string} [many] */
export const plural = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;

/** Like `plural`, for a count in a sentence that may be unknown. @param {number} count @param {string} one */
export const countOf = (count, one) => (isKnown(count) ? plural(count, one) : `an unknown number of ${one}s`);

/** The singular of a list's label, such as “queues” or “policies”. @param {string} many */
export const singular = (many) => many.replace(/ies$/, 'y').replace(/s$/, '');

/** The value at a dotted path, as the API's `sort` and `columns` name it. @param {any} object @param {string} path */
export const pick = (object, path) => path.split('.').reduce((value, key) => value?.[key], object);

/** Formats one value of an arguments table. @param {unknown} value */
export const argument = (value) => (typeof value === 'string' ? value : JSON.stringify(value));

/** Any value as text; a missing one is empty. @param {unknown} value */
export const text = (value) => (value === undefined || value === null ? '' : argument(value));
