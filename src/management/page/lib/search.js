// The parts of a table's search that depend on its columns.
import { textOf } from './dom.js';
import { pick, text } from './format.js';

/** @typedef {import('./table.js').Column} Column */

/**
 * Whether a cell's value, or the text that it shows, matches.
 * @param {Column} column
 * @param {any} row
 * @param {(text: string) => boolean} matches
 */
export function cellMatches(column, row, matches) {
  const value = column.value ? column.value(row) : pick(row, column.id);
  return matches(text(value)) || matches(textOf(column.show ? column.show(row) : column.format?.(value)));
}

/** The broker's limits for a filter. */
const FILTER_MAX = { length: 1024, words: 16, fields: 64 };

/**
 * Returns the API's `filter` that looks for each word in all these columns, or undefined if it would cover only names or be too long.
 * @param {string} pattern
 * @param {Column[]} columns the columns that are shown
 */
export function wordFilter(pattern, columns) {
  // The broker matches the API's values, which differ from computed ones.
  const fields = columns.filter(({ id, number, value, format }) => id === 'arguments' || !(number || value || format)).map(({ id }) => id);
  const words = pattern.split(/\s+/).filter(Boolean);
  const filter = words.map((word) => `${fields.join()}~${word}`).join(' ');
  const fits =
    new TextEncoder().encode(filter).length <= FILTER_MAX.length &&
    words.length <= FILTER_MAX.words &&
    words.length * fields.length <= FILTER_MAX.fields;
  return fits && fields.some((id) => id !== 'name') && words.length > 0 ? filter : undefined;
}
