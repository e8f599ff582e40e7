// Saved views of a list: a named combination of search, sort order and columns.
import { open } from './dialog.js';
import { element, h, render } from './dom.js';
import { form } from './form.js';
import { recall, remember } from './store.js';

/**
 * @typedef {{ pattern: string, regex: boolean, sort: string, reverse: boolean, columns: Record<string, boolean> }} View
 * @typedef {{ name: string, view: Partial<View> }} SavedView
 */

/**
 * Opens the dialog that selects, saves and deletes views.
 * @param {string} id the table's ID
 * @param {View} current the current view
 * @param {SavedView[]} builtIn the built-in views
 * @param {(view: Partial<View>) => void} show
 */
export function choose(id, current, builtIn, show) {
  const storageKey = `table.${id}.views`;
  /** @type {SavedView[]} */
  let saved = recall(storageKey, []);
  open('Views', (close) => {
    const root = element(h('div', { class: 'views' }));
    /** @param {SavedView[]} all */
    const store = (all) => {
      remember(storageKey, (saved = all));
      draw();
    };
    /** @param {SavedView} one @param {boolean} own */
    const row = (one, own) =>
      h(
        'li',
        { key: `${own} ${one.name}` },
        h(
          'button',
          {
            class: 'link',
            'data-testid': 'view',
            onclick: () => {
              close();
              show(one.view);
            },
          },
          one.name,
        ),
        h('code', { class: 'cut' }, one.view.pattern),
        own &&
          h(
            'button',
            { class: 'quiet', 'aria-label': `Delete ${one.name}`, onclick: () => store(saved.filter((other) => other !== one)) },
            'Delete',
          ),
      );
    const save = form({
      id: 'view',
      submit: 'Save',
      cancel: close,
      fields: [
        {
          name: 'name',
          label: 'Save the current view as',
          required: true,
          hint: 'Saves the search, sort order and columns in this browser.',
        },
      ],
      send: async ({ name }) => {
        store([...saved.filter((one) => one.name !== name), { name, view: current }].sort((a, b) => a.name.localeCompare(b.name)));
      },
    });
    const draw = () =>
      render(
        root,
        h(
          'ul',
          saved.map((one) => row(one, true)),
          builtIn.map((one) => row(one, false)),
        ),
        save,
      );
    draw();
    return root;
  });
}
