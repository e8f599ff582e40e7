// Templates for the publish form, saved by name in this browser.
import { open } from './dialog.js';
import { h } from './dom.js';
import { form } from './form.js';
import { recall, remember } from './store.js';

/** @typedef {{ name: string, typed: import('./form.js').Values }} Template */

/** A template stores the message content, but not the destination. */
const FIELDS = ['delivery_mode', 'payload', 'payload_encoding', 'headers', 'properties'];

/** @returns {Template[]} */
const all = () => recall('templates', []);

/**
 * The controls that load, save and delete templates.
 * @param {import('./form.js').Values} typed the form's current input
 * @param {(values: import('./form.js').Values) => void} change fills in the form
 */
export function templates(typed, change) {
  const saved = all();
  /** @param {Event} event */
  const use = (event) => {
    const found = saved.find(({ name }) => name === /** @type {HTMLSelectElement} */ (event.target).value);
    if (found) change({ ...structuredClone(found.typed), template: found.name });
  };
  const save = () =>
    open('Save as template', (close) =>
      form({
        id: 'template',
        submit: 'Save',
        cancel: close,
        fields: [
          {
            name: 'name',
            label: 'Name',
            required: true,
            value: typed.template,
            hint: 'Saves the payload, headers and properties in this browser. Replaces a template with the same name.',
          },
        ],
        send: async ({ name }) => {
          const values = Object.fromEntries(FIELDS.map((key) => [key, typed[key]]));
          const others = saved.filter((one) => one.name !== name);
          remember(
            'templates',
            [...others, { name, typed: structuredClone(values) }].sort((a, b) => a.name.localeCompare(b.name)),
          );
          close();
          change({ template: name });
        },
      }),
    );
  const remove = () => {
    remember(
      'templates',
      saved.filter(({ name }) => name !== typed.template),
    );
    change({ template: '' });
  };
  const chosen = saved.some(({ name }) => name === typed.template) ? typed.template : '';
  return h(
    'div',
    { class: 'toolbar', key: 'templates' },
    saved.length > 0 &&
      h(
        'select',
        { 'aria-label': 'Template', 'data-testid': 'template', value: chosen, onchange: use },
        h('option', { value: '', key: '' }, 'Template…'),
        saved.map(({ name }) => h('option', { key: `/${name}`, value: name }, name)),
      ),
    h('button', { type: 'button', class: 'quiet', 'data-testid': 'keep-template', onclick: save }, 'Save as template…'),
    chosen && h('button', { type: 'button', class: 'quiet', 'data-testid': 'forget-template', onclick: remove }, 'Delete template'),
  );
}
