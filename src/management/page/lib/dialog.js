// Toasts, modal dialogs and confirmations.
import { element, h, render } from './dom.js';
import { number } from './format.js';

/** @typedef {import('./dom.js').Child} Child */

const toasts = element(h('div', { class: 'toasts', role: 'status', 'aria-live': 'polite' }));

/** @param {Child} text @param {'good' | 'warn' | 'bad'} [kind] */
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
  // Warnings and errors stay until the user closes them.
  if (kind === 'good') setTimeout(close, 6000);
}

/**
 * Runs an action and reports the outcome in a toast. Returns false if the action failed.
 * @param {() => Promise<unknown>} action
 * @param {Child} [successMessage]
 */
export async function act(action, successMessage) {
  try {
    await action();
    if (successMessage) toast(successMessage);
    return true;
  } catch (error) {
    toast(/** @type {Error} */ (error).message, 'bad');
    return false;
  }
}

/**
 * Runs an action on each item, a few at a time, and shows the progress. It ends early if the user stops it or three items fail. A
 * `concurrency` of 1 preserves the order of the items.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Promise<unknown>} action
 * @param {(count: string) => string} successMessage builds the success message: (count) => `${count} deleted`
 * @param {number} [concurrency] the number of actions that run at once
 * @returns {Promise<boolean>} whether the action succeeded for every item
 */
export async function actEach(items, action, successMessage, concurrency = 6) {
  let [next, count, failed, stopped] = [0, 0, 0, false];
  const progress = element(h('div', { class: 'toast' }));
  const show = () =>
    render(progress, h('span', `${number(count)} of ${number(items.length)}`), h('button', { onclick: () => (stopped = true) }, 'Stop'));
  if (!toasts.isConnected) document.body.append(toasts);
  if (items.length > 20) toasts.append(progress);
  const work = async () => {
    while (next < items.length && failed < 3 && !stopped) {
      if (await act(() => action(items[next++]))) count += 1;
      else failed += 1;
      show();
    }
  };
  show();
  await Promise.all(Array.from({ length: concurrency }, work));
  progress.remove();
  if (count > 0) toast(successMessage(number(count)));
  return count === items.length;
}

/**
 * Opens a modal dialog, which Escape closes. `content` receives a function that closes it.
 * @param {string} title
 * @param {(close: () => void) => Child} content
 * @returns {Promise<void>} resolves when the dialog closes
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
 * Asks the user to confirm an irreversible action. State in `text` what will be lost, including the number of messages.
 * @param {{ title: string, text: Child, action: string, type?: string }} question if `type` is set, the user must type that word to confirm
 * @returns {Promise<boolean>}
 */
export async function confirm({ title, text, action, type }) {
  let confirmed = false;
  await open(title, (close) => {
    const confirmButton = /** @type {HTMLButtonElement} */ (
      element(h('button', { class: 'danger', disabled: Boolean(type), 'data-testid': 'confirm' }, action))
    );
    /** @param {Event} event */
    const submit = (event) => {
      event.preventDefault();
      confirmed = true;
      close();
    };
    /** @param {Event} event */
    const onInput = (event) => {
      confirmButton.disabled = /** @type {HTMLInputElement} */ (event.target).value !== type;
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
          h('input', { oninput: onInput, autocomplete: 'off' }),
        ),
      h('div', { class: 'buttons' }, h('button', { type: 'button', autofocus: true, onclick: close }, 'Cancel'), confirmButton),
    );
  });
  return confirmed;
}
