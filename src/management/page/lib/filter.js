// The search syntax of long lists: `type:quorum ready>1000 consumers=0 orders`.
//
// A word without an operator must occur in a text column. So must a condition on an unknown field, because names can contain colons.
// Leveret evaluates the search on the server (`text`). With other brokers, the UI loads all rows and evaluates it itself (`matches`).
import { argument, pick } from './format.js';

/** @typedef {Record<string, string>} Fields maps each field name to the path of its value in a row */
/**
 * @template Row
 * @typedef {{ paths: string[], matches: (row: Row) => boolean, text: string }} Filter `text` is the API's parameter `filter`
 */

const CONDITION = /^([a-z_]+)(!=|>=|<=|!~|[:=<>~])(.*)$/i;
/** @type {Record<string, number>} */
const UNITS = { k: 1e3, m: 1e6, g: 1e9 };

/** Parses 1500, 1.5k or 2M. Returns NaN for anything else. @param {string} text */
function parseAmount(text) {
  const [, digits, unit = ''] = /^(\d+(?:\.\d+)?)([kmg])?$/i.exec(text) ?? [];
  return digits === undefined ? NaN : Number(digits) * (UNITS[unit.toLowerCase()] ?? 1);
}

/** @param {string} operator @param {string} operand @returns {((value: unknown) => boolean) | null} null while the condition is incomplete */
function predicate(operator, operand) {
  // An empty value is valid only with `!=`: `held!=` matches every row where the field is set.
  if (operand === '' && operator !== '!=') return null;
  const lowered = operand.toLowerCase();
  /** @param {unknown} value */
  const text = (value) => (value === undefined || value === null ? '' : argument(value)).toLowerCase();
  const limit = parseAmount(operand);
  if ('<>'.includes(operator[0])) {
    if (Number.isNaN(limit)) return null;
    /** @param {unknown} value A missing value counts as 0, as it does in sorting. */
    const size = (value) => Number(value ?? 0);
    return (
      {
        '>': (/** @type {unknown} */ value) => size(value) > limit,
        '<': (/** @type {unknown} */ value) => size(value) < limit,
        '>=': (/** @type {unknown} */ value) => size(value) >= limit,
        '<=': (/** @type {unknown} */ value) => size(value) <= limit,
      }[operator] ?? null
    );
  }
  if (operator === '~') return (value) => text(value).includes(lowered);
  if (operator === '!~') return (value) => !text(value).includes(lowered);
  /** @param {unknown} value */
  const same = (value) => text(value) === lowered || (typeof value === 'number' && value === limit) || (value === undefined && limit === 0);
  return operator === '!=' ? (value) => !same(value) : same;
}

/**
 * Parses a search text.
 * @template Row @param {string} text @param {Fields} fields
 * @param {{ paths: string[], matches: (row: Row, word: string) => boolean }} words where the broker and the browser look for a word
 * @returns {Filter<Row> & { hasConditions: boolean, hasWords: boolean }}
 */
export function filter(text, fields, words) {
  /** @type {Filter<Row>[]} */
  const all = [];
  let conditions = 0;
  for (const word of text.split(/\s+/).filter(Boolean)) {
    const [, name = '', operator = '', operand = ''] = CONDITION.exec(word) ?? [];
    if (!Object.hasOwn(fields, name.toLowerCase())) {
      all.push({ paths: [], matches: (row) => words.matches(row, word), text: `${words.paths.join()}~${word}` });
      continue;
    }
    const path = fields[name.toLowerCase()];
    conditions += 1;
    const matches = predicate(operator, operand);
    if (matches) all.push({ paths: [path], matches: (row) => matches(pick(row, path)), text: `${path}${operator}${operand}` });
  }
  return {
    hasConditions: conditions > 0,
    hasWords: all.some((one) => one.paths.length === 0),
    paths: all.flatMap((one) => one.paths),
    matches: (row) => all.every((one) => one.matches(row)),
    text: all.map((one) => one.text).join(' '),
  };
}
