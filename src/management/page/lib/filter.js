// What can be written in the search of a long list: `type:quorum ready>1000 consumers=0 orders`.
//
// Words without a sign are looked for in the name. A condition on a name that is no field is such a word, too: names have colons.
// Leveret judges the conditions itself (`text`); of other brokers all rows are read and judged here (`fits`).
import { argument, pick } from './format.js';

/**
 * @typedef {Record<string, string>} Fields the words, and where in a row their values are
 * @typedef {{ paths: string[], fits: (row: any) => boolean, text: string }} Filter `text` is the API's parameter `filter`
 */

const CONDITION = /^([a-z_]+)(!=|>=|<=|!~|[:=<>~])(.*)$/i;
/** @type {Record<string, number>} */
const UNITS = { k: 1e3, m: 1e6, g: 1e9 };

/** 1500, 1.5k, 2M; NaN for what is no number @param {string} text */
function amount(text) {
  const [, digits, unit = ''] = /^(\d+(?:\.\d+)?)([kmg])?$/i.exec(text) ?? [];
  return digits === undefined ? NaN : Number(digits) * (UNITS[unit.toLowerCase()] ?? 1);
}

/** @param {string} sign @param {string} wanted @returns {((value: unknown) => boolean) | null} null while it is half typed */
function test(sign, wanted) {
  // `held!=` is all that has any.
  if (wanted === '' && sign !== '!=') return null;
  const small = wanted.toLowerCase();
  /** @param {unknown} value */
  const text = (value) => (value === undefined || value === null ? '' : argument(value)).toLowerCase();
  const limit = amount(wanted);
  if ('<>'.includes(sign[0])) {
    if (Number.isNaN(limit)) return null;
    /** @param {unknown} value What a row does not have is 0, as in the table's order. */
    const size = (value) => Number(value ?? 0);
    return (
      {
        '>': (/** @type {unknown} */ value) => size(value) > limit,
        '<': (/** @type {unknown} */ value) => size(value) < limit,
        '>=': (/** @type {unknown} */ value) => size(value) >= limit,
        '<=': (/** @type {unknown} */ value) => size(value) <= limit,
      }[sign] ?? null
    );
  }
  if (sign === '~') return (value) => text(value).includes(small);
  if (sign === '!~') return (value) => !text(value).includes(small);
  /** @param {unknown} value */
  const same = (value) => text(value) === small || (typeof value === 'number' && value === limit) || (value === undefined && limit === 0);
  return sign === '!=' ? (value) => !same(value) : same;
}

/**
 * The conditions in a text; null if there are none, and it is a name that is looked for.
 * @param {string} text
 * @param {Fields} fields
 * @returns {Filter | null}
 */
export function filter(text, fields) {
  /** @type {Filter[]} */
  const all = [];
  let conditions = 0;
  for (const word of text.split(/\s+/).filter(Boolean)) {
    const [, name = '', sign = '', wanted = ''] = CONDITION.exec(word) ?? [];
    const path = fields[name.toLowerCase()];
    if (path === undefined) {
      const small = word.toLowerCase();
      all.push({ paths: [], fits: (row) => row.name.toLowerCase().includes(small), text: `name~${word}` });
      continue;
    }
    conditions += 1;
    const fits = test(sign, wanted);
    if (fits) all.push({ paths: [path], fits: (row) => fits(pick(row, path)), text: `${path}${sign}${wanted}` });
  }
  if (conditions === 0) return null;
  return {
    paths: all.flatMap((one) => one.paths),
    fits: (row) => all.every((one) => one.fits(row)),
    text: all.map((one) => one.text).join(' '),
  };
}
