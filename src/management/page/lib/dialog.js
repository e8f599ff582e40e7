// What is said to the reader and asked of them outside the page's own content.
import { element, h, render } from './dom.js';
import { number } from './format.js';

/** @typedef {import('./dom.js').Child} Child */

const toasts = element(h('div', { class: 'toasts', role: 'status', 'aria-live': 'polite' }));

/** @param {Child} text @param {'good' | 'bad'} [kind] */
export function toast(text, kind = 'good') {
  if (!toasts.isConnected) document.body.append(toasts);
  const close = () => one.remove();
  const one = element(
    h(
      'div',
      { class: `toast ${kind}`, 'data-testid': `toast-${kind}` },
      h('span', text),
      h('button', { class: 'quiet', 'aria-label': 'Close', onclick: close }, '×'),
    ),
  );
  toasts.append(one);
  // What went wrong stays until it was read.
  if (kind === 'good') setTimeout(close, 6000);
}

/**
 * Does something and says how it went. False when it failed.
 * @param {() => Promise<unknown>} what
 * @param {Child} [done]
 */
export async function act(what, done) {
  try {
    await what();
    if (done) toast(done);
    return true;
  } catch (error) {
    toast(/** @type {Error} */ (error).message, 'bad');
    return false;
  }
}

/**
 * Does the same to many, a few at a time, and shows how far it is. It ends early when it is stopped or fails three times.
 * With a `width` of 1 it keeps their order.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Promise<unknown>} what
 * @param {(count: string) => string} done what is said of so many: (count) => `${count} deleted`
 * @param {number} [width] how many at once
 * @returns {Promise<boolean>} whether all were done
 */
export async function actEach(items, what, done, width = 6) {
  let [next, count, failed, stopped] = [0, 0, 0, false];
  const progress = element(h('div', { class: 'toast' }));
  const show = () =>
    render(progress, h('span', `${number(count)} of ${number(items.length)}`), h('button', { onclick: () => (stopped = true) }, 'Stop'));
  if (!toasts.isConnected) document.body.append(toasts);
  if (items.length > 20) toasts.append(progress);
  const work = async () => {
    while (next < items.length && failed < 3 && !stopped) {
      if (await act(() => what(items[next++]))) count += 1;
      else failed += 1;
      show();
    }
  };
  show();
  await Promise.all(Array.from({ length: width }, work));
  progress.remove();
  if (count > 0) toast(done(number(count)));
  return count === items.length;
}

/**
 * A window over the page; Escape closes it. `close` is handed to the content.
 * @param {string} title
 * @param {(close: () => void) => Child} content
 * @returns {Promise<void>} when it is closed
 */
export function open(title, content) {
  const dialog = /** @type {HTMLDialogElement} */ (element(h('dialog', { 'aria-label': title, 'data-testid': 'dialog' })));
  const close = () => dialog.close();
  render(dialog, h('h2', title), content(close));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      resolve();
    };
  });
}

/**
 * Asks before something that cannot be undone. Say in `text` what will be gone and how many messages that is.
 * @param {{ title: string, text: Child, action: string, type?: string }} question with `type`, this word must be typed first
 * @returns {Promise<boolean>}
 */
export async function confirm({ title, text, action, type }) {
  let sure = false;
  await open(title, (close) => {
    const yes = /** @type {HTMLButtonElement} */ (
      element(h('button', { class: 'danger', disabled: Boolean(type), 'data-testid': 'confirm' }, action))
    );
    /** @param {Event} event */
    const submit = (event) => {
      event.preventDefault();
      sure = true;
      close();
    };
    /** @param {Event} event */
    const typed = (event) => {
      yes.disabled = /** @type {HTMLInputElement} */ (event.target).value !== type;
    };
    return h(
      'form',
      { onsubmit: submit },
      h('div', { class: 'text' }, text),
      type &&
        h(
          'label',
          { class: 'field' },
          h('span', 'Type ', h('strong', type), ' to confirm'),
          h('input', { oninput: typed, autocomplete: 'off' }),
        ),
      h('div', { class: 'buttons' }, h('button', { type: 'button', autofocus: true, onclick: close }, 'Cancel'), yes),
    );
  });
  return sure;
}
