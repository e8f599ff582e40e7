// Keyboard shortcuts: `/` focuses the search, `g` and a letter opens a page, `?` lists the shortcuts, and Escape leaves a field.
import { open } from './dialog.js';
import { h } from './dom.js';

/** @param {() => import('./page.js').Nav[]} menu returns the menu entries that the user can see */
export function installShortcuts(menu) {
  let chordDeadline = 0;
  document.addEventListener('keydown', (event) => {
    const target = /** @type {HTMLElement} */ (event.target);
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]')) return;
    if (target.matches('input, select, textarea, [contenteditable]')) {
      if (event.key === 'Escape') target.blur();
      return;
    }
    if (event.timeStamp < chordDeadline) {
      chordDeadline = 0;
      const to = menu().find((one) => one.key === event.key);
      if (to) location.hash = to.href;
    } else if (event.key === 'g') {
      chordDeadline = event.timeStamp + 1500;
    } else if (event.key === '/') {
      const search = /** @type {HTMLElement | null} */ (document.querySelector('main input[type=search]'));
      search?.focus();
      if (search) event.preventDefault();
    } else if (event.key === '?') {
      showShortcuts(menu());
    }
  });
}

/** @param {import('./page.js').Nav[]} menu */
export function showShortcuts(menu) {
  const rows = [
    ['/', 'Search the list'],
    ['?', 'Show keyboard shortcuts'],
    ['Esc', 'Leave a field or close a dialog'],
    ['← →', 'Move the cursor in the focused chart'],
    ['+ -', 'Zoom the focused chart in or out'],
    ...menu.filter((one) => one.key).map((one) => [`g ${one.key}`, one.label]),
  ];
  open('Keyboard shortcuts', (close) => [
    h(
      'dl',
      { class: 'keys' },
      rows.map(([keys, description]) =>
        h(
          'div',
          h(
            'dt',
            keys.split(' ').map((key) => h('kbd', key)),
          ),
          h('dd', description),
        ),
      ),
    ),
    h('div', { class: 'buttons' }, h('button', { onclick: close }, 'Close')),
  ]);
}
