// A table's search: its controls, and the parts that depend on the table's columns.
import { h, textOf } from './dom.js';
import { pick, text } from './format.js';

/** @import { Column } from './table.js' */

/**
 * Whether a cell's value, or the text that it shows, matches.
 * @template Row
 * @param {Column<Row>} column @param {Row} row
 * @param {(text: string) => boolean} matches
 */
export function cellMatches(column, row, matches) {
  const value = column.value ? column.value(row) : pick(row, column.id);
  // The JSON of a structured value has keys that its cell does not show, such as the `x-queue-type` of every queue.
  const isStructured = column.fixed === false && column.show;
  return (!isStructured && matches(text(value))) || matches(textOf(column.show ? column.show(row) : column.format?.(value)));
}

/**
 * Returns the fields in which the broker looks for words. It cannot search a column whose text the browser computes.
 * @param {Column<never>[]} columns the columns that are shown
 */
export function wordFields(columns) {
  const fields = columns.filter(({ number, value, format }) => !(number || value || format)).map(({ id }) => id);
  return fields.length > 0 ? fields : ['name'];
}

/** The broker's limits for a filter. */
const FILTER_MAX = { length: 1024, words: 16, fields: 64 };

/** Whether the broker accepts a filter of this size. @param {string} filter */
export function fitsBroker(filter) {
  const conditions = filter.split(' ');
  const fields = conditions.flatMap((condition) => condition.split(/[!:<=>~]/)[0].split(','));
  return (
    new TextEncoder().encode(filter).length <= FILTER_MAX.length &&
    conditions.length <= FILTER_MAX.words &&
    fields.length <= FILTER_MAX.fields
  );
}

/** Offers the browser's search after the broker's has found nothing. @param {boolean} namesOnly @param {() => void} onclick */
export const allTextOffer = (namesOnly, onclick) =>
  h(
    'p',
    { class: 'hint' },
    `This search ${namesOnly ? 'covers only names' : 'skips badges and other computed text'}. `,
    h('button', { onclick, 'data-testid': 'search-all-text' }, 'Load all rows and search their text'),
  );

/**
 * The search field and the switch for regular expressions.
 * @param {{ id: string, label: string, fields?: import('./filter.js').Fields }} options
 * @param {{ pattern: string, regex: boolean }} search
 * @param {(change: { pattern?: string, regex?: boolean }) => void} onChange
 */
export function searchControls({ id, label, fields }, { pattern, regex }, onChange) {
  const input = (/** @type {Event} */ event) => /** @type {HTMLInputElement} */ (event.target);
  return [
    h('input', {
      type: 'search',
      placeholder: `Search ${label}`,
      title: fields && `Search for words or with conditions, such as ready>1000 consumers=0. Fields: ${Object.keys(fields).join(', ')}.`,
      'aria-label': `Search ${label}`,
      'data-testid': `search-${id}`,
      value: pattern,
      spellcheck: 'false',
      oninput: (/** @type {Event} */ event) => onChange({ pattern: input(event).value }),
    }),
    h(
      'label',
      { class: 'check' },
      h('input', { type: 'checkbox', checked: regex, onchange: (/** @type {Event} */ event) => onChange({ regex: input(event).checked }) }),
      ' Regex',
    ),
  ];
}
