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
  // The JSON of a structured value has keys that its cell does not show, such as the `x-queue-type` of every queue.
  const isStructured = column.fixed === false && column.show;
  return (!isStructured && matches(text(value))) || matches(textOf(column.show ? column.show(row) : column.format?.(value)));
}

/** Whether a column's text differs from the API's value, so that the broker cannot search it. @param {Column} column */
const isComputed = ({ value, format }) => Boolean(value ?? format);

/** Says what the broker's search for words has left out. @param {Column[]} columns @param {string | undefined} filter from `wordFilter` */
export function searchLimit(columns, filter) {
  if (filter === undefined) return 'This search covers only the names.';
  const labels = columns.filter((column) => !column.number && isComputed(column)).map(({ label }) => label);
  return labels.length > 0 && `In a list of this length, the search leaves out these columns: ${labels.join(', ')}.`;
}

/** The broker's limits for a filter. */
const FILTER_MAX = { length: 1024, words: 16, fields: 64 };

/**
 * Returns the API's `filter` that looks for each word in all these columns, or undefined if it would cover only names or be too long.
 * @param {string} pattern
 * @param {Column[]} columns the columns that are shown
 */
export function wordFilter(pattern, columns) {
  const fields = columns.filter((column) => !column.number && !isComputed(column)).map(({ id }) => id);
  const words = pattern.split(/\s+/).filter(Boolean);
  const filter = words.map((word) => `${fields.join()}~${word}`).join(' ');
  const fits =
    new TextEncoder().encode(filter).length <= FILTER_MAX.length &&
    words.length <= FILTER_MAX.words &&
    words.length * fields.length <= FILTER_MAX.fields;
  return fits && fields.some((id) => id !== 'name') && words.length > 0 ? filter : undefined;
}
