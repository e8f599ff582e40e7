// Declarative forms with validation messages. A form keeps its input while the page around it is rendered again.
import { element, h, render } from './dom.js';
import { toast } from './dialog.js';

/**
 * @typedef {import('./dom.js').Child} Child
 * @typedef {Record<string, any>} Values keyed by field name; an `arguments` field yields an object with typed values
 *
 * @typedef {object} Argument A known argument, offered as a button.
 * @property {string} key
 * @property {string} label
 * @property {string} help
 * @property {'string' | 'number' | 'boolean' | 'json'} [type]
 * @property {string} [value] the initial value
 *
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {'text' | 'number' | 'password' | 'area' | 'select' | 'check' | 'arguments' | 'file'} [kind]
 * @property {any} [value] the initial value
 * @property {(string | [string, string])[]} [options] of a select: values, or values and their labels
 * @property {Child} [hint]
 * @property {boolean} [required]
 * @property {(value: any, values: Values) => string | undefined} [check] returns an error message if the value is invalid
 * @property {(values: Values) => boolean} [when] whether it is shown and sent
 * @property {(text: string) => Promise<string[]>} [suggest] returns completions for the typed text
 * @property {(values: Values) => Argument[]} [hints] the known arguments of an `arguments` field
 *
 * @typedef {{ key: string, value: string, type: string }} Row
 */

const TYPES = [
  ['string', 'String'],
  ['number', 'Number'],
  ['boolean', 'Boolean'],
  ['json', 'List or object (JSON)'],
];
let count = 0;

/**
 * Create it once per visit and place it in the view.
 * @param {object} options
 * @param {string} options.id for tests: `form-ID`, and `field-NAME` inside
 * @param {Field[]} options.fields
 * @param {string} options.submit the button's label; '' omits the button, for forms that only show a `preview`
 * @param {(values: Values) => Promise<Child | void>} options.send a thrown error is shown in the form, and a returned value in a toast
 * @param {boolean} [options.keep] keeps the input after a successful submit
 * @param {boolean} [options.danger]
 * @param {() => void} [options.cancel] closes the dialog that contains the form
 * @param {(typed: Values) => Child} [options.preview] previews the effect of the current input, in which `arguments` fields are still rows
 * @param {(typed: Values, change: (values: Values) => void) => Child} [options.above] content above the fields; it can fill them in
 * @returns {HTMLElement}
 */
export function form({ id, fields, submit, send, keep = false, danger = false, cancel, preview, above }) {
  const unique = `form${(count += 1)}`;
  /** @type {Values} */
  let typed = {};
  /** @type {Record<string, string>} */
  let errors = {};
  /** @type {Record<string, string[]>} */
  const suggested = {};
  let failure = '';
  let busy = false;
  const root = element(h('form', { class: 'form', 'data-testid': `form-${id}`, novalidate: true, onsubmit: onSubmit }));

  const reset = () => {
    typed = Object.fromEntries(
      fields.map((field) => [field.name, field.kind === 'arguments' ? rowsOf(field.value) : (field.value ?? defaultValue(field))]),
    );
  };
  const visibleFields = () => fields.filter((field) => !field.when || field.when(typed));

  /** @param {Values} values */
  const change = (values) => {
    typed = { ...typed, ...values };
    draw();
  };

  function draw() {
    render(
      root,
      above?.(typed, change),
      visibleFields().map((field) => (field.kind === 'arguments' ? table(field) : renderField(field))),
      preview?.(typed),
      failure && h('p', { class: 'failure', role: 'alert', 'data-testid': 'form-error' }, failure),
      submit &&
        h(
          'div',
          { class: 'buttons' },
          cancel && h('button', { type: 'button', onclick: cancel }, 'Cancel'),
          h('button', { class: danger ? 'danger' : 'primary', disabled: busy, 'data-testid': `submit-${id}` }, submit),
        ),
    );
  }

  /** @param {Field} field */
  function renderField(field) {
    const at = `${unique}-${field.name}`;
    const kind = field.kind ?? 'text';
    /** @param {Event} event */
    const oninput = (event) => {
      const input = /** @type {HTMLInputElement} */ (event.target);
      typed[field.name] = kind === 'check' ? input.checked : kind === 'file' ? input.files?.[0] : input.value;
      delete errors[field.name];
      if (field.suggest) {
        field.suggest(input.value).then(
          (names) => {
            suggested[field.name] = names;
            draw();
          },
          () => {},
        );
      }
      draw();
    };
    const described = [field.hint && `${at}-hint`, errors[field.name] && `${at}-wrong`].filter(Boolean).join(' ');
    const props = {
      id: at,
      name: field.name,
      'data-testid': `field-${field.name}`,
      'aria-describedby': described || undefined,
      'aria-invalid': errors[field.name] ? 'true' : undefined,
      'aria-required': field.required ? 'true' : undefined,
      oninput,
    };
    const value = typed[field.name];
    const control =
      kind === 'select'
        ? h('select', { ...props, value }, options(field.options ?? []))
        : kind === 'area'
          ? h('textarea', { ...props, value, rows: 5, spellcheck: 'false' })
          : kind === 'check'
            ? h('input', { ...props, type: 'checkbox', checked: value })
            : kind === 'file'
              ? h('input', { ...props, type: 'file' })
              : h('input', {
                  ...props,
                  value,
                  type: kind === 'password' ? kind : 'text',
                  inputmode: kind === 'number' ? 'numeric' : undefined,
                  autocomplete: kind === 'password' ? 'new-password' : 'off',
                  spellcheck: 'false',
                  list: field.suggest && `${at}-list`,
                });
    return h(
      'div',
      { class: 'field', key: field.name },
      h('label', { for: at }, field.label, field.required && h('span', { class: 'needed', 'aria-hidden': 'true' }, ' *')),
      control,
      field.suggest &&
        h(
          'datalist',
          { id: `${at}-list` },
          (suggested[field.name] ?? []).map((name) => h('option', { key: name, value: name })),
        ),
      field.hint && h('p', { class: 'hint', id: `${at}-hint` }, field.hint),
      errors[field.name] && h('p', { class: 'failure', id: `${at}-wrong` }, errors[field.name]),
    );
  }

  /** @param {Field} field */
  function table(field) {
    /** @type {Row[]} */
    const rows = typed[field.name];
    if (rows.at(-1)?.key !== '') rows.push({ key: '', value: '', type: 'string' });
    /** @param {Row} row @param {keyof Row} part */
    const changed = (row, part) => (/** @type {Event} */ event) => {
      row[part] = /** @type {HTMLInputElement} */ (event.target).value;
      delete errors[field.name];
      draw();
    };
    /** @param {Argument} hint */
    const add = (hint) => () => {
      const row = { key: hint.key, value: hint.value ?? (hint.type === 'boolean' ? 'true' : ''), type: hint.type ?? 'string' };
      const at = rows.findIndex((one) => one.key === hint.key || one.key === '');
      if (rows[at].key === '') rows[at] = row;
      draw();
      /** @type {HTMLElement | undefined} */ (root.querySelectorAll(`[data-arguments="${field.name}"] .value`)[at])?.focus();
    };
    const hints = field.hints?.(typed) ?? [];
    return h(
      'fieldset',
      { class: 'field arguments', key: field.name, 'data-arguments': field.name, 'data-testid': `field-${field.name}` },
      h('legend', field.label),
      rows.map((row, at) =>
        h(
          'div',
          { class: 'argument', key: at },
          h('input', {
            'aria-label': `Name ${at + 1}`,
            placeholder: 'name',
            value: row.key,
            oninput: changed(row, 'key'),
            autocomplete: 'off',
            spellcheck: 'false',
          }),
          h('input', {
            class: 'value',
            'aria-label': `Value ${at + 1}`,
            placeholder: 'value',
            value: row.value,
            oninput: changed(row, 'value'),
            autocomplete: 'off',
            spellcheck: 'false',
          }),
          h(
            'select',
            { 'aria-label': `Type ${at + 1}`, value: row.type, oninput: changed(row, 'type') },
            options(/** @type {[string, string][]} */ (TYPES)),
          ),
        ),
      ),
      hints.length > 0 &&
        h(
          'div',
          { class: 'hints' },
          h('span', 'Add'),
          hints.map((hint) =>
            h('button', { type: 'button', key: hint.key, title: `${hint.key}: ${hint.help}`, onclick: add(hint) }, hint.label),
          ),
        ),
      field.hint && h('p', { class: 'hint' }, field.hint),
      errors[field.name] && h('p', { class: 'failure' }, errors[field.name]),
    );
  }

  /** @param {Event} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (busy) return;
    errors = {};
    failure = '';
    /** @type {Values} */
    const values = {};
    for (const field of visibleFields()) {
      try {
        values[field.name] = parseField(field, typed[field.name]);
        const problem = field.check?.(values[field.name], values);
        if (problem) throw new Error(problem);
      } catch (error) {
        errors[field.name] = /** @type {Error} */ (error).message;
      }
    }
    if (Object.keys(errors).length === 0) {
      busy = true;
      draw();
      try {
        const successMessage = await send(values);
        if (successMessage) toast(successMessage);
        if (!keep) reset();
      } catch (error) {
        failure = /** @type {Error} */ (error).message;
      }
      busy = false;
    }
    draw();
    /** @type {HTMLElement | null} */ (root.querySelector('[aria-invalid]'))?.focus();
  }

  reset();
  draw();
  return root;
}

/** @param {(string | [string, string])[]} list */
const options = (list) =>
  list.map((one) => {
    const [value, label] = typeof one === 'string' ? [one, one] : one;
    return h('option', { key: value, value }, label);
  });

/** @param {Field} field */
function defaultValue(field) {
  const option = field.options?.[0];
  return field.kind === 'check' ? false : option === undefined ? '' : typeof option === 'string' ? option : option[0];
}

/** @param {Record<string, unknown>} [table] @returns {Row[]} */
const rowsOf = (table = {}) =>
  Object.entries(table).map(([key, value]) => {
    const type = ['string', 'number', 'boolean'].includes(typeof value) ? typeof value : 'json';
    return { key, value: type === 'string' ? String(value) : JSON.stringify(value), type };
  });

/** Validates a field's input and converts it to a typed value. @param {Field} field @param {any} value */
function parseField(field, value) {
  if (field.kind === 'arguments') {
    const rows = /** @type {Row[]} */ (value).filter((row) => row.key !== '');
    return Object.fromEntries(rows.map((row) => [row.key, typedValue(row)]));
  }
  if (field.required && (value === '' || value === undefined)) throw new Error(`${field.label} is required.`);
  if (field.kind === 'number' && value !== '') {
    if (!/^-?\d+$/.test(String(value).trim())) throw new Error(`${field.label} must be a whole number.`);
    return Number(value);
  }
  return value;
}

/** @param {Row} row */
function typedValue({ key, value, type }) {
  if (type === 'string') return value;
  if (type === 'number') {
    if (value.trim() === '' || Number.isNaN(Number(value))) throw new Error(`The value of ${key} must be a number.`);
    return Number(value);
  }
  if (type === 'boolean') {
    if (!['true', 'false'].includes(value)) throw new Error(`The value of ${key} must be true or false.`);
    return value === 'true';
  }
  try {
    return JSON.parse(value);
  } catch {
    throw new Error(`The value of ${key} must be valid JSON, such as ["a", "b"] or {"a": 1}.`);
  }
}
